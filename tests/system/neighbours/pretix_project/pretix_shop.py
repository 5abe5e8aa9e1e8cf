"""Make pretix queue mails for two organizers, and then a webhook. Sent mails are recorded in Redis."""

import os
import sys

import django
import redis
from django.core.mail.backends.base import BaseEmailBackend
from django.core.management import call_command


class JournalBackend(BaseEmailBackend):
    def send_messages(self, email_messages):
        with redis.Redis.from_url(os.environ["PRETIX_CELERY_BROKER"]) as journal:
            journal.rpush("journal", *(message.subject for message in email_messages))
        return len(email_messages)


def queue_jobs(webhook_url):
    from django_scopes import scope
    from i18nfield.strings import LazyI18nString
    from pretix.api.webhooks import send_webhook
    from pretix.base.models import Organizer
    from pretix.base.services.mail import mail

    for slug, count in (("festival", 4), ("club", 2)):
        organizer = Organizer.objects.create(name=slug, slug=slug)
        with scope(organizer=organizer):
            for _ in range(count):
                mail(
                    "fan@example.com",
                    slug,
                    LazyI18nString("Hi"),
                    organizer=organizer,
                    plain_text_only=True,
                )
    with scope(organizer=organizer):
        action = "pretix.customer.created"
        webhook = organizer.webhooks.create(target_url=webhook_url, all_events=True)
        entry = organizer.customers.create().log_action(action, save=False)
        entry.save()
        send_webhook.apply_async((entry.pk, action, webhook.pk), priority=0)


if __name__ == "__main__":
    django.setup()
    call_command("migrate", run_syncdb=True, verbosity=0)
    queue_jobs(sys.argv[1])
