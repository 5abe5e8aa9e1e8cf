"""On ``PYTHONPATH``, this module replaces the library behind ``celery amqp repl``, which no test runs.

Every ``celery`` command imports that library, and with it prompt_toolkit, which takes a quarter of its import time.
The tests of the example, the tutorial and the deployment files start Celery with the real library.
"""


def register_repl(group: object) -> None:
    """Add no ``repl`` command."""
