"""A single server is one partition without a name. The partitions of a cluster are tested in tests/contrib/cluster."""

from __future__ import annotations

from contextlib import closing

from celery_strategies.admin.connection import open_broker


def test_a_single_server_has_every_queue_and_no_nodes(app):
    with closing(open_broker(app)) as store:
        partitions = store.partitions
        assert partitions.get_all() == partitions.get_mapped("jobs") == [store]
        assert partitions.get("a") is partitions.default is store
        assert (store.partition, partitions.find_primary(store)) == (None, None)
