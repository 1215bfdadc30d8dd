"""`scan_many` and the ranking of conflicts beside servers of 0.6.0."""

from contextlib import closing

import pytest

from shardkv import Admin
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import SEVENTH

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def test_every_stage_of_an_upgrade_gives_the_same_rows(tmp_path):
    def check(reader):
        for ranges in (devices, ["{1}:", "{1}"], ["{2}:", "{2}"], ["{3}:", "{3}"]):
            found = reader.scan_many(ranges, limit=2, reverse=True)
            assert found == {each: [*db.scan(prefix=each, limit=2, reverse=True)] for each in ranges}
            assert {*map(len, found.values())} == {2}

    def overtaken(tx, runs):
        tx.get("a")
        if not runs:
            runs.append(db.put_many({"a": "x", "b": "x"}))
        tx.get("b")

    devices = [name for number in range(12) for name in (f"{number}:", f"{{{number}}}:")]
    with closing(MixedCluster(tmp_path, partition="hash", nodes=2, routers=1, config="")) as world:
        world.commit = SEVENTH
        world.start()
        with world.client(timeout=60) as db, Admin(world.addresses, timeout=60) as admin:
            db.put_many({device + time: time for device in devices for time in "123"})
            for names in ((), ("node-1",), ("meta", "router-1"), ("node-2",)):
                world.upgrade(*names)
                admin.wait_ready(timeout=60)
                check(db)
                db.transact(check)
                with db.snapshot() as snapshot:
                    check(snapshot)
                attempts = []
                db.transact(overtaken, [], on_attempt=attempts.append)
                assert [each.key for each in attempts] == [b"a", None]
                assert admin.hot_keys(seconds=0.1).has_all_conflicts == ("node-2" in names)
