"""Read a Django queryset by keyset pagination: each batch begins after the primary key of the last row."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Callable, Iterator
from importlib import import_module
from typing import Any

from celery_strategies.errors import CheckpointError


def is_queryset(items: object) -> bool:
    """Return whether an object is a queryset, without importing Django."""
    models = sys.modules.get("django.db.models")
    return models is not None and isinstance(items, models.QuerySet)


class KeysetPaginator:
    """The rows of a queryset that follow ``position``.

    Raises:
        CheckpointError: The queryset cannot be read in the order of its primary key.
    """

    #: The primary key of the latest row, or None before the first.
    position: Any = None
    #: The primary key of the last row, and the number of rows. The first query fixes those that are None.
    last_key: Any = None
    total: int | None = None
    #: Whether the loop has added a row that it would reach. See :meth:`watch_inserts`.
    has_own_rows = False

    def __init__(self, queryset: Any, batch_size: int) -> None:
        if batch_size < 1:
            raise CheckpointError(
                f"checkpointed: needs a batch_size of at least 1, not {batch_size}"
            )
        meta = queryset.model._meta
        query = queryset.query
        names = {"pk", meta.pk.name, meta.pk.attname}
        order = str(query.order_by[0]) if query.order_by else "pk"
        # The columns of values() or values_list(). Without any, a row has all of the model's.
        columns = queryset._fields or [field.attname for field in meta.concrete_fields]
        self._column = next(
            ((index, column) for index, column in enumerate(columns) if column in names),
            None,
        )
        problems = {
            "must not be sliced": query.is_sliced,
            f"must not be ordered by {order}": order.removeprefix("-") not in names,
            "must not be reversed": not query.standard_ordering,
            "must have no window function, which would see only a part of the rows": any(
                annotation.contains_over_clause for annotation in query.annotations.values()
            ),
            "must select it in values()": queryset._fields is not None and self._column is None,
        }
        if problem := next(filter(problems.get, problems), None):
            raise CheckpointError(
                f"checkpointed: a queryset resumes by its primary key, and {problem}. For another order, pass a "
                "key that follows it, such as key=lambda row: (row.created, row.pk)"
            )
        if order[0] == "-":
            order, self._after, self._up_to = "-pk", "pk__lt", "pk__gte"
        else:
            order, self._after, self._up_to = "pk", "pk__gt", "pk__lte"
        self._queryset = queryset.order_by(order)
        self._batch_size = batch_size
        self.description = f"{meta.label} by {order}"

    def __iter__(self) -> Iterator[Any]:
        while batch := self._read_batch():
            for key, row in batch:
                self.position = key
                yield row

    async def __aiter__(self) -> AsyncIterator[Any]:
        while batch := await import_module("asgiref.sync").sync_to_async(self._read_batch)():
            for key, row in batch:
                self.position = key
                yield row

    def watch_inserts(self, is_own: Callable[[], bool]) -> None:
        """Notice rows that the loop creates before its last key, as random keys can be, while this object exists.

        Args:
            is_own: Returns whether the caller is the loop's job.
        """
        models = import_module("django.db.models")
        self._is_own = is_own
        if not isinstance(self._queryset.model._meta.pk, models.AutoField):
            models.signals.post_save.connect(self._on_save, self._queryset.model)

    def _on_save(self, instance: Any, created: bool, **_: object) -> None:
        if created and self.last_key is not None and self._is_own():
            self.has_own_rows |= self._get_rest().filter(pk=instance.pk).exists()

    def _get_rest(self) -> Any:
        """Return the rows that are left. A loop that adds rows would never end without the last key."""
        after = {} if self.position is None else {self._after: self.position}
        return self._queryset.filter(**after, **{self._up_to: self.last_key})

    def _read_batch(self) -> list[tuple[Any, Any]]:
        """Return the primary key and the row of each of the next rows."""
        if self.last_key is None:
            self.last_key = self._queryset.values_list("pk", flat=True).last()
            if self.last_key is None:
                return []
            self.total = self.total or self._get_rest().count()
        # One more than needed, to notice a repeated key at the end of the batch, whose second row would be skipped.
        rows = list(self._get_rest()[: self._batch_size + 1])
        batch = {self._get_key(row): row for row in rows}
        if len(batch) < len(rows):
            raise CheckpointError(
                "checkpointed: the queryset has several rows with the same primary key. Add distinct()"
            )
        return list(batch.items())[: self._batch_size]

    def _get_key(self, row: Any) -> Any:
        """Return the primary key of a model instance, or of a row of ``values()`` or ``values_list()``."""
        if self._column is None or isinstance(row, self._queryset.model):
            return row.pk
        index, name = self._column
        if isinstance(row, dict):
            return row[name]
        return row[index] if isinstance(row, tuple) else row
