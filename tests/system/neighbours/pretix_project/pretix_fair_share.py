"""The Django app that turns on fair share in pretix."""

import os

from django.apps import AppConfig

import celery_strategies


def get_organizer(job):
    """Return the organizer on whose behalf a mail is sent."""
    from django_scopes import scopes_disabled
    from pretix.base.models import OutgoingMail

    if "outgoing_mail" not in job.kwargs:
        return None
    with scopes_disabled():
        return OutgoingMail.objects.get(pk=job.kwargs["outgoing_mail"]).organizer.slug


class FairShareConfig(AppConfig):
    name = "pretix_fair_share"

    def ready(self):
        from pretix.celery_app import app

        celery_strategies.setup(
            app, tenant=get_organizer if os.environ["FAIR_SHARE"] == "1" else False
        )
