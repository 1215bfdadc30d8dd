"""A maximum size is refused beside 0.4.0, and 0.4.0 is refused beside a maximum size (Z8)."""

import json
from contextlib import closing

import pytest

from shardkv import Admin, InvalidArgument
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import FIFTH
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]


def test_no_process_of_the_last_release_meets_a_limit(tmp_path):
    def file_format():
        return json.loads(next(tmp_path.rglob("node.json")).read_text())["format"]

    with closing(MixedCluster(tmp_path, partition="hash", nodes=1, routers=1, config="")) as world:
        world.commit = FIFTH
        world.start()
        with Admin(world.addresses, timeout=60) as admin:
            with pytest.raises(InvalidArgument, match="metadata process runs a version without"):
                admin.create_keyspace("pages", max_bytes="1M", cache=True)
            with pytest.raises(InvalidArgument, match="metadata process runs a version without"):
                admin.set_size("default", "1M")
            world.upgrade("meta")
            with pytest.raises(InvalidArgument, match="for keyspaces: node-1, router-1"):
                admin.set_size("default", "1M")
            world.upgrade("router-1", "node-1")
            admin.set_size("default", "1M")
            until(lambda: file_format() == 4)
            admin.set_size("default", 0)
            until(lambda: file_format() == 3)
            admin.set_size("default", "1M")
        world.upgraded = frozenset(["meta"])
        for name, refusal in ("node-1", "format 4"), ("router-1", "without a maximum size for keyspaces"):
            world.kill(name)
            world.restart(name)
            until(lambda: refusal in (tmp_path / f"{name}.out").read_text(), timeout_s=60)  # noqa: B023
