"""Teach Kombu our URL schemes. A sidecar needs this, and none of the other changes in ``patches.py``."""

from __future__ import annotations

from typing import NoReturn

from kombu.transport import TRANSPORT_ALIASES

from celery_strategies.errors import unsupported_broker
from celery_strategies.settings import CLUSTER_SCHEMES


def register_transports() -> None:
    """Register the transport of each scheme. Names that are taken keep their meaning. Idempotent."""
    TRANSPORT_ALIASES.setdefault("valkey", TRANSPORT_ALIASES["redis"])
    for scheme in CLUSTER_SCHEMES:
        TRANSPORT_ALIASES.setdefault(
            scheme, "celery_strategies.contrib.cluster.transport:Transport"
        )
    TRANSPORT_ALIASES.setdefault("valkeys", _reject_valkeys_scheme)  # type: ignore[arg-type]


def _reject_valkeys_scheme() -> NoReturn:
    """Reject ``valkeys://``, since Kombu enables TLS only for ``rediss://``.

    Kombu's own error would suggest ``valkey://``, which sends the password unencrypted.
    """
    raise unsupported_broker("valkeys")
