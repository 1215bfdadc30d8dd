"""The filters of tables: those that 0.6.0 has stored, and today's in the hands of the last release."""

import subprocess
from contextlib import closing, suppress

import msgspec
import pytest

from shardkv import Admin
from shardkv.errors import StorageError
from shardkv_node.engine import Engine
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.tables.walk import TableWalk
from shardkv_node.engine.tools.repair import repair_store
from shardkv_node.engine.tools.verify import verify_store
from tests.releases.mixed_cluster import MixedCluster, accept_older_servers
from tests.worlds.releases import LAST, V0_6_0, release
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

ROWS = {b"%05d" % number: b"v%d" % number for number in range(6000)}
READ_AND_MERGE = """
import sys
from shardkv_node.engine import Engine
rows = {b"%05d" % number: b"v%d" % number for number in range(6000)}
for cache_bytes in (0, 20_000, 1 << 24):
    with Engine.open(sys.argv[1], block_cache_bytes=cache_bytes, workers=0) as engine:
        assert {key: engine.get(key) for key in rows} == dict(engine.scan()) == rows
        assert engine.get(b"00001x") is None
with Engine.open(sys.argv[1], workers=0) as engine:
    engine.put(b"00001", b"v1")
    engine.compact()
"""
CHECK_AS_A_RESTORE_DOES = """
import sys, msgspec
from shardkv_node.backup.size_checks import check_table_sizes
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.tables.meta import TableMeta
check_table_sizes(OsVfs(), sys.argv[1], msgspec.json.decode(sys.argv[2], type=TableMeta), 1 << 20)
"""


def new_table(store):
    with Engine.open(store, workers=0, block_bytes=128) as engine:
        engine.put_many(ROWS)
        engine.compact()
        [table] = engine._store.tablets.find(engine._tablet).tables()
    assert len(table.index.slots) > 1
    return table


def index_of(path):
    with closing(TableWalk(OsVfs(), str(path))) as walk:
        return walk.index


def test_the_last_release_finds_every_row_of_a_new_table(tmp_path):
    table, old = new_table(tmp_path), release(LAST)
    old.run(CHECK_AS_A_RESTORE_DOES, table.path, msgspec.json.encode(table.meta).decode())
    subprocess.run([old.shardkv, "store", "verify", "."], cwd=tmp_path, check=True)
    old.run(READ_AND_MERGE, str(tmp_path))
    with Engine.open(tmp_path, workers=0) as engine:
        assert engine.get_many(ROWS) == ROWS


@pytest.mark.parametrize("part", ["filter", "top index"])
def test_a_repair_loses_no_row_to_a_filter_block(part, tmp_path):
    store, table = str(tmp_path / "store"), new_table(tmp_path / "store")
    with open(table.path, "r+b") as file:
        file.seek(index_of(table.path).filter_offsets()[0 if part == "filter" else -1] + 5)
        file.write(b"damage")
    assert verify_store(OsVfs(), store).problems
    repair_store(OsVfs(), store, str(tmp_path / "by-new"))
    with Engine.open(tmp_path / "by-new", workers=0) as engine:
        assert engine.get_many(ROWS) == ROWS


def test_a_cluster_rewrites_old_filters_on_request(tmp_path, monkeypatch):
    def old_tables():
        with suppress(StorageError):  # a replaced table is being deleted
            return [path for path in tmp_path.glob("node-1/**/*.sst") if not index_of(path).filter_sizes]

    accept_older_servers(monkeypatch)
    with closing(MixedCluster(tmp_path, partition="hash", nodes=1, routers=1, config="")) as world:
        world.commit = V0_6_0
        world.start()
        with Admin(world.addresses, timeout=60) as admin, world.client(timeout=60) as db:
            db.put_many(ROWS)
            subprocess.run(
                [release(V0_6_0).shardkv, "cluster", "compact", "--router", world.addresses[0]],
                cwd=tmp_path,
                check=True,
            )
            world.upgrade("meta", "router-1", "node-1")
            admin.compact()
            until(old_tables)
            assert [each.state for each in admin.compact(rewrite_filters=True)] == ["done"]
            until(lambda: old_tables() == [])
            assert db.get_many(ROWS) == ROWS
