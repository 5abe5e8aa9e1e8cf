"""pretix's own settings, and on top of them those of this package. No file of pretix is changed."""

import os

from pretix.celery_app import app
from pretix.settings import *  # noqa: F403

import celery_strategies


def get_organizer(job):
    """Return the organizer on whose behalf a mail is sent."""
    from django_scopes import scopes_disabled
    from pretix.base.models import OutgoingMail

    if "outgoing_mail" not in job.kwargs:
        return None
    with scopes_disabled():
        return OutgoingMail.objects.get(pk=job.kwargs["outgoing_mail"]).organizer.slug


CELERY_STRATEGIES_PRIORITY_ACROSS_QUEUES = True
# When sharing by time, the order would depend on how long each mail takes.
CELERY_STRATEGIES_FAIR_SHARE_BY = "jobs"
celery_strategies.setup(app, tenant=get_organizer if os.environ["FAIR_SHARE"] == "1" else False)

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
