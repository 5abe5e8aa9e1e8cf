"""On ``PYTHONPATH``, this directory keeps Celery from importing the interactive shell of ``celery amqp``.

That import takes about 15 % of a worker's start, and the tests start hundreds of workers.
"""


def register_repl(group: object) -> None:
    """Leave a command group without a shell."""
