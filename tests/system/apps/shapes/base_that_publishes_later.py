"""``apply_async`` waits for the end of the job's transaction, and returns nothing, as in addons.mozilla.org."""

from functools import partial

from celery import Celery, Task

from tests.system.apps.tour import SETTINGS, Tour, adopt

transactions = []


class TransactionTask(Task):
    def __call__(self, *args, **kwargs):
        transactions.append([])
        try:
            return self.run(*args, **kwargs)
        finally:
            for publish in transactions.pop():
                publish()

    def apply_async(self, *args, **options):
        if not transactions:
            return super().apply_async(*args, **options)
        transactions[-1].append(partial(super().apply_async, *args, **options))
        return None


app = Celery("shop", config_source=SETTINGS)
adopt(app)
app.Task = TransactionTask
tour = Tour(app)
