"""Keep the body of a chord over several tenants from inheriting the tenant of the member that ends last."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import wraps
from typing import Any

from celery import Celery

from celery_strategies.errors import FairShareError
from celery_strategies.publishing.errbacks import PARENT_OPTION
from celery_strategies.publishing.options import select_custom_options
from celery_strategies.publishing.tenant import (
    describe_signature,
    get_own_headers,
    get_parent_headers,
    get_tenant_spec,
)
from celery_strategies.settings import Settings, read_settings
from celery_strategies.upstream.app import unwrap_app


def wrap_chord_run(run: Callable[..., object]) -> Callable[..., object]:
    """Return a ``run`` after which such a body inherits from the job that has published the chord, if any."""

    @wraps(run)
    def run_chord(
        chord: Any, /, header: Any, body: Any, partial_args: Any, *args: object, **options: Any
    ) -> object:
        app = unwrap_app(chord.app)
        settings, _ = read_settings(app.conf)
        if settings.fair_share:
            spec = get_tenant_spec(settings)
            parent = {spec.name_header: None, **spec.mark_inherited(get_parent_headers(spec))}
            inherited = {parent[spec.name_header]}
            custom = select_custom_options({**chord.options, **options})
            if (
                len(_predict_tenants(app, settings, header, partial_args or (), custom, inherited))
                > 1
            ):
                body.options[PARENT_OPTION] = parent
        return run(chord, header, body, partial_args, *args, **options)

    return run_chord


def _predict_tenants(
    app: Celery,
    settings: Settings,
    canvas: Any,
    args: Sequence[object],
    options: dict[str, Any],
    inherited: set[object],
) -> set[object]:
    """Return the tenants of the last jobs of a signature, or of a list of them. None stands for no tenant.

    *options* are the custom options of the canvases around the signature, which override its own.
    """
    if isinstance(canvas, dict):
        options = select_custom_options(canvas.get("options") or {}) | options
    kind = canvas.get("subtask_type") if isinstance(canvas, dict) else "group"
    if kind == "group":
        members = canvas["kwargs"]["tasks"] if isinstance(canvas, dict) else canvas
        return {
            name
            for member in members
            for name in _predict_tenants(app, settings, member, args, options, inherited)
        }
    if kind in ("chain", "chord"):
        parts = canvas["kwargs"]
        for step in parts["tasks"] if kind == "chain" else (parts["header"], parts["body"]):
            inherited = _predict_tenants(app, settings, step, args, options, inherited)
            args = [None]  # The result of a step is not known yet.
        return inherited
    job = replace(describe_signature(app, canvas, args), options=options)
    try:
        own = get_own_headers(get_tenant_spec(settings), job, settings)
    except FairShareError:  # It is reported when the job is published.
        return {None}
    if own:
        return {own.headers.get(settings.fair_key_header)}
    return {None} if job.unknown_arguments else inherited
