"""A drop is refused beside 0.6.0, and its servers are refused after a drop (D8). Its clients and tools keep working."""

from contextlib import closing

import pytest

from shardkv import Admin, Client, InvalidArgument
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import SEVENTH, release
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

OLD_TOOLS = """
import sys, shardkv

admin = shardkv.Admin(sys.argv[1], timeout=60)
assert [job.state for job in admin.jobs()] == ["done"]
admin.create_backup(sys.argv[2])
admin.restore_backup(sys.argv[2], replace=True)
assert [*shardkv.Client(sys.argv[1], timeout=60).scan(keys_only=True)] == [b"a", b"c"]
"""


def test_no_server_of_the_last_release_meets_a_drop(tmp_path):
    with closing(MixedCluster(tmp_path, partition="hash", nodes=1, routers=1, config="")) as world:
        world.commit = SEVENTH
        world.start()
        with Admin(world.addresses, timeout=60) as admin, Client(world.addresses, timeout=60) as db:
            db.put_many(dict.fromkeys("abc", "1"))
            with pytest.raises(InvalidArgument, match="cluster runs a version that cannot drop"):
                admin.drop_range("default", prefix="b")
            world.upgrade("meta")
            with pytest.raises(InvalidArgument, match="cannot drop ranges: node-1, router-1"):
                admin.drop_range("default", prefix="b")
            world.upgrade("router-1", "node-1")
            assert admin.wait_job(admin.drop_range("default", prefix="b").id).state == "done"
        release(SEVENTH).run(OLD_TOOLS, world.addresses[0], str(tmp_path / "backups"))
        world.upgraded = frozenset(["meta"])
        for name, refusal in ("node-1", "format 5"), ("router-1", "without drops of ranges"):
            world.kill(name)
            world.restart(name)
            until(lambda: refusal in (tmp_path / f"{name}.out").read_text(), timeout_s=60)  # noqa: B023
