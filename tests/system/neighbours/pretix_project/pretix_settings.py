"""pretix's own settings, and on top of them those of this package. No file of pretix is changed."""

import json.decoder

from pretix.settings import *  # noqa: F403

INSTALLED_APPS = [*INSTALLED_APPS, "celery_strategies", "pretix_fair_share.FairShareConfig"]  # noqa: F405
CELERY_STRATEGIES_PRIORITY_ACROSS_QUEUES = True
# When sharing by time, the order would depend on how long each mail takes.
CELERY_STRATEGIES_FAIR_SHARE_BY = "jobs"

# The rest serves the test.
EMAIL_BACKEND = "pretix_shop.JournalBackend"
ALLOW_HTTP_TO_PRIVATE_NETWORKS = True


class WithoutMigrations(dict):
    """Create the tables from the models, which takes seconds instead of minutes."""

    def __contains__(self, app):
        return True

    def __missing__(self, app):
        return None


MIGRATION_MODULES = WithoutMigrations()

# pretix 2026.10 deletes from this mapping when it starts, and Python 3.15 has made it immutable.
json.decoder._CONSTANTS = dict(json.decoder._CONSTANTS)
