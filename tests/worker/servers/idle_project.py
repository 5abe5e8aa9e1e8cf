"""An app that does not trust a connection which has been idle for a second."""

from celery_strategies.broker import idle_connections, pool
from tests.support.project import app  # noqa: F401

idle_connections.MAX_IDLE_SECONDS = pool.MAX_IDLE_SECONDS = 1
