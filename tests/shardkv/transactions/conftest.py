"""A client of each kind that has transactions."""

import pytest

from shardkv import Client
from shardkv_node.engine import Engine


@pytest.fixture(params=["engine", "client"])
def db(request, tmp_path):
    if request.param == "engine":
        opened = Engine.open(tmp_path, codec="json", workers=0, durability="os")
    else:
        cluster = request.getfixturevalue("shared_cluster")
        opened = Client(cluster.address, keyspace=cluster.new_keyspace("hash", shards=3), timeout=60, codec="json")
    with opened:
        yield opened
