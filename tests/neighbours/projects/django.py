"""The Celery app of a Django project."""

from __future__ import annotations

from celery import Celery

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task(name="divide")
def divide(x: int, y: int) -> float:
    return x / y


@app.task(name="total")
def total(numbers: list[float]) -> float:
    return sum(numbers)
