"""The jobs that keep the dashboard busy: a heavy customer, light ones, and jobs in every state."""

import random
import time

from proj import tasks

LIGHT_CUSTOMERS = ("Bolt", "Coil", "Dune", "Echo", "Fern", "Gale", "Halo", "Iris")


def publish_load(second: int) -> None:
    """Publish jobs for one second. The pattern repeats every minute, and suits four slots."""
    if second % 60 == 0:
        # Acme's long exports take three slots. It has no backlog, but the others must share the fourth.
        for _ in range(3):
            tasks.export_archive.delay("Acme", 40)
        # The rate limit of this task always keeps some of these jobs throttled.
        for _ in range(20 if second else 30):
            tasks.sync_contact.delay()
    # The light customers need about 1.4 slots, so they catch up only when Acme's exports have ended.
    for customer in random.choices(LIGHT_CUSTOMERS, weights=(8, 4, 3, 2, 1, 1, 1, 1), k=3):
        tasks.export_data.delay(customer, random.uniform(0.3, 0.5))
        time.sleep(1 / 3)
    if second % 20 == 0:
        tasks.send_email.delay("Dune", "ann.example.com")  # Fails.
        tasks.send_email.apply_async(["Bolt"], countdown=600)  # Is scheduled.
    if second % 5 == 0:
        tasks.post_entry.delay(second)
    random.choice([tasks.send_alert, tasks.build_report, tasks.send_email]).delay()
