"""Jobs and results are compressed msgpack, and JSON is accepted only for remote control."""

from celery import Celery

from tests.system.apps.tour import SETTINGS, Tour, adopt


class PlainOrders(Tour):
    create_order = str


app = Celery("shop", config_source=SETTINGS)
app.conf.update(task_serializer="msgpack", result_serializer="msgpack", task_compression="zlib")
app.conf.accept_content = ["msgpack", "json"]
adopt(app)
tour = PlainOrders(app)
