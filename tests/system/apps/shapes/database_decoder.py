"""The decoder reads each order from a database. A report deletes its order, so its body cannot be decoded again."""

from pathlib import Path

from celery import Celery, current_task
from kombu.utils.json import register_type

from tests.system.apps.tour import SETTINGS, Order, Tour, adopt


class Row(Order):
    @classmethod
    def decode(cls, name):
        if Path(f"{name}.deleted").exists():
            raise LookupError(f"there is no order {name}")
        return super().decode(name)


class Deleting(Tour):
    create_order = Row

    def finish(self, order):
        super().finish(order)
        if current_task.name == "report":
            Path(f"{order}.deleted").touch()


register_type(Order, "order", Order.encode, Row.decode)
app = Celery("shop", config_source=SETTINGS)
adopt(app)
tour = Deleting(app)
