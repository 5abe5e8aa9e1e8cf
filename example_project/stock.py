"""Plans and a quota on stock Celery, in the usual way: a job checks counters in Redis, and retries if one is full."""

import random
import time
from collections.abc import Mapping

from celery import Celery, Task
from redis import Redis


def build_task_class(
    app: Celery, redis: Redis, concurrencies: Mapping[str, int], tokens_per_second: int
) -> type[Task]:
    """Return a base class for tasks whose first argument, if any, is a customer."""

    def take(key: str, amount: int, maximum: int) -> bool:
        """Add to a counter, unless that exceeds its maximum."""
        if redis.incrby(key, amount) <= maximum:
            return True
        redis.decrby(key, amount)
        return False

    class LimitedTask(app.Task):
        max_retries = None

        def __call__(self, *args, **kwargs):
            if not args:
                return self.run(**kwargs)
            running, window = f"saas:running:{args[0]}", f"saas:tokens:{int(time.time())}"
            if take(running, 1, concurrencies[args[0]]):
                try:
                    if "tokens" not in kwargs or take(window, kwargs["tokens"], tokens_per_second):
                        return self.run(*args, **kwargs)
                finally:
                    redis.decr(running)
            raise self.retry(countdown=random.uniform(0.5, 1.5))

    return LimitedTask
