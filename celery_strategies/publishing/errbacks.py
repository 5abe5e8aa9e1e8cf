"""Copy a job's tenant and group headers to its errbacks.

When a task's process is killed, the worker's main process publishes the errbacks. No task is
running there to inherit the headers from, so each errback must carry its own. Signatures are
copied rather than modified, because the caller may reuse them for another tenant.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeAlias

from kombu.utils.functional import maybe_list

#: A Celery ``Signature``, or the plain dict that it is serialized to.
SignatureDict: TypeAlias = Mapping[str, Any]


def add_errback_headers(embed: dict[str, Any], headers: Mapping[str, object]) -> None:
    """Add headers to the errbacks of a task, of its chord, and of the later steps of its chain.

    Args:
        embed: The part of the message body that holds the callbacks. Modified in place.
        headers: The headers to add, of which the first names the tenant or group. An errback's own headers take
            precedence, and one that has another name gets none of these.
    """
    if not headers:
        return
    if errbacks := maybe_list(embed.get("errbacks") or []):
        embed["errbacks"] = [_copy_with_headers(errback, headers) for errback in errbacks]
    if embed.get("chord"):
        embed["chord"] = _copy_with_errback_headers(embed["chord"], headers)
    if embed.get("chain"):
        embed["chain"] = [_copy_with_errback_headers(step, headers) for step in embed["chain"]]


def _copy_with_headers(signature: SignatureDict, headers: Mapping[str, object]) -> SignatureDict:
    """Copy a signature, adding default headers to it or, for a group, to each member."""
    if signature.get("subtask_type") == "group":
        tasks = [_copy_with_headers(task, headers) for task in signature["kwargs"]["tasks"]]
        return {**signature, "kwargs": {**signature["kwargs"], "tasks": tasks}}
    options = signature.get("options") or {}
    own, name_header = options.get("headers") or {}, next(iter(headers))
    if own.get(name_header, headers[name_header]) != headers[name_header]:
        return signature  # Another tenant must not get this one's weight and limit.
    return {**signature, "options": {**options, "headers": {**headers, **own}}}


def _copy_with_errback_headers(
    signature: SignatureDict, headers: Mapping[str, object]
) -> SignatureDict:
    """Copy a signature, adding default headers to its errbacks and those of nested signatures."""
    options, kwargs = dict(signature.get("options") or {}), dict(signature.get("kwargs") or {})
    if errbacks := maybe_list(options.get("link_error") or []):
        options["link_error"] = [_copy_with_headers(errback, headers) for errback in errbacks]
    if options.get("chord"):
        options["chord"] = _copy_with_errback_headers(options["chord"], headers)
    if signature.get("subtask_type") == "group":
        kwargs["tasks"] = [_copy_with_errback_headers(task, headers) for task in kwargs["tasks"]]
    if signature.get("subtask_type") == "chord" and kwargs.get("body"):
        kwargs["body"] = _copy_with_errback_headers(kwargs["body"], headers)
    return {**signature, "options": options, "kwargs": kwargs}
