"""A sample project for the deployment files. Replace it with your own."""

from celery import Celery

import celery_strategies

app = Celery("proj")  # The broker URL comes from the environment variable CELERY_BROKER_URL.
celery_strategies.setup(app, tenant=False)
# Redeliver the jobs of a container that is killed.
app.conf.task_acks_late = True
app.conf.task_reject_on_worker_lost = True
# Give up a connection for results that has gone silent, as after a failover. Publishes get no timeout,
# because Celery would repeat them. This one can fail a chord if Redis stalls: see "Set a timeout for
# results" in docs/operate/redis.md.
app.conf.redis_socket_timeout = 10


@app.task
def hello(name: str) -> None:
    """Print a greeting."""
    print(f"Hello {name}")
