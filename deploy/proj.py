"""A sample project for the deployment files. Replace it with your own."""

from celery import Celery

import celery_strategies

app = Celery("proj")  # The broker URL comes from the environment variable CELERY_BROKER_URL.
celery_strategies.setup(app, tenant=False)
# Redeliver the jobs of a container that is killed.
app.conf.task_acks_late = True
app.conf.task_reject_on_worker_lost = True
# Give up a connection that has gone silent, as after a failover. The price is that a publish which times
# out may run its job twice. See "Set two timeouts" in docs/operate/redis.md.
app.conf.redis_socket_timeout = 10
app.conf.broker_transport_options = {"socket_timeout": 10}


@app.task
def hello(name: str) -> None:
    """Print a greeting."""
    print(f"Hello {name}")
