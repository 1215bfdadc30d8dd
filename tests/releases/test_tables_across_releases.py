"""Tables give the same results at every stage of an upgrade, beside a program of the last release."""

from contextlib import closing

import pytest

from shardkv import Admin, UniqueViolation
from tests.releases.mixed_cluster import MixedCluster
from tests.shardkv.tables.shop import ORDERS, Order
from tests.worlds.releases import LAST, ROOT, release

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

OLD_PROGRAM = """
import runpy, sys
from shardkv import Client
shop = runpy.run_path(sys.argv[2])
for keyspace in ("default", "ranges"):
    with Client(sys.argv[1], keyspace=keyspace, timeout=60) as db:
        orders = db.table(shop["ORDERS"])
        orders.put(shop["Order"]("old", 1, invoice="old"))
        assert orders.verify().ok and orders.index("by_state").page("open", limit=99).items == [*orders.scan()]
"""


def test_inserts_lookups_and_deletes_at_every_stage_of_an_upgrade(tmp_path):
    def check(orders):
        assert orders.delete_range("ann") + orders.delete_many([("zoe", number) for number in range(20)]) in (0, 40)
        stored = [Order(name, number, invoice=f"{name}{number}") for name in ("ann", "zoe") for number in range(20)]
        for order in stored:
            orders.put(order)
        with pytest.raises(UniqueViolation):
            orders.put(Order("ann", 99, invoice="zoe1"))
        assert [orders.index("invoice").get(order.invoice) for order in stored] == stored
        assert orders.index("invoice").get("none") is None and orders.verify("ann").ok

    with closing(MixedCluster(tmp_path, partition="hash", nodes=2, routers=1, config="")) as world:
        world.start()
        with Admin(world.addresses, timeout=60) as admin:
            admin.create_keyspace("ranges", partition="range", split_at=["orders:a", "orders:z"])
            for names in ((), ("node-1",), ("meta", "router-1", "node-2")):
                world.upgrade(*names)
                admin.wait_ready(timeout=60)
                for keyspace in ("default", "ranges"):
                    with world.client(keyspace=keyspace, timeout=60) as db:
                        check(db.table(ORDERS))
                release(LAST).run(OLD_PROGRAM, world.addresses[0], str(ROOT / "tests/shardkv/tables/shop.py"))
