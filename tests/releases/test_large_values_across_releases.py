"""The heads of large rows: the last release ignores them, and its own tables get them on request."""

import json
import subprocess
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from shardkv import Admin
from shardkv_node.engine import Engine
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.tools.verify import verify_store
from shardkv_node.offline.store_command import store as store_command
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import LAST, release

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

ROWS_SOURCE = """
import random
rows = {b"%04d" % n: random.Random(n).randbytes(100_000 if n % 200 < 2 else 50) for n in range(3000)}
"""
READ_AND_MERGE = f"""{ROWS_SOURCE}
import sys, msgspec
from shardkv_node.backup.size_checks import check_table_sizes
from shardkv_node.engine import Engine
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.tables.meta import TableMeta
check_table_sizes(OsVfs(), sys.argv[2], msgspec.json.decode(sys.argv[3], type=TableMeta), 1 << 20)
for cache_bytes in (0, 5000, 20_000, 1 << 24):
    with Engine.open(sys.argv[1], block_cache_bytes=cache_bytes, workers=0) as engine:
        assert {{key: engine.get(key) for key in rows}} == dict(engine.scan()) == rows
        assert [*engine.scan(b"0199", limit=3, keys_only=True)] == [b"0199", b"0200", b"0201"]
with Engine.open(sys.argv[1], workers=0) as engine:
    engine.put(b"0005", rows[b"0005"])
    engine.compact()
"""
exec(ROWS_SOURCE, _names := {})
ROWS = _names["rows"]


def new_table(store):
    with Engine.open(store, workers=0) as engine:
        engine.put_many(ROWS)
        engine.compact()
        [table] = engine._store.tablets.find(engine._tablet).tables()
    assert table.index.slots[0].has_large
    return table


def bytes_read_by_a_count(store):
    with Engine.open(store, workers=0, scrub_bytes_per_s=0) as engine:
        assert engine.count() == len(ROWS)
        read_bytes = engine.stats()["table_read_bytes"]
        assert engine.get_many(ROWS) == dict(engine.scan()) == ROWS
    return read_bytes


def test_each_release_reads_the_tables_of_the_other(tmp_path):
    table, old = new_table(tmp_path), release(LAST)
    subprocess.run([old.shardkv, "store", "verify", "."], cwd=tmp_path, check=True)
    old.run(READ_AND_MERGE, str(tmp_path), table.path, msgspec.json.encode(table.meta).decode())
    assert bytes_read_by_a_count(tmp_path) > 3_000_000
    store_command.main(["compact", str(tmp_path), "--rewrite-filters"], standalone_mode=False)
    assert bytes_read_by_a_count(tmp_path) < 300_000
    assert verify_store(OsVfs(), str(tmp_path)).problems == []


def test_the_last_release_repairs_a_table_that_has_lost_its_footer(tmp_path):
    path, old = Path(new_table(tmp_path / "store").path), release(LAST)
    path.write_bytes(path.read_bytes()[:-1] + b"?")
    repair = [old.shardkv, "store", "repair", "store", "--to", "repaired", "--json"]
    report = json.loads(subprocess.run(repair, cwd=tmp_path, capture_output=True).stdout)
    assert "data block" not in str(report)
    with Engine.open(tmp_path / "repaired", workers=0) as engine:
        assert dict(engine.scan()) == ROWS


def test_a_transaction_gets_whole_values_from_old_and_new_nodes_behind_an_old_router(tmp_path):
    rows = {key: value for key, value in ROWS.items() if len(value) > 50} | {b"empty": b"", b"40": bytes(40)}
    with closing(MixedCluster(tmp_path, partition="hash", nodes=2, routers=1, config="")) as world:
        world.upgraded = {"node-1"}
        world.start()
        with world.client(timeout=90, direct=False) as db, Admin(world.addresses, timeout=90) as admin:
            db.put_many(rows)
            admin.compact()
            world.upgrade("node-1")  # the restart empties its cache
            assert db.transact(lambda tx: {key: tx.exists(key) and tx.get(key) for key in rows}) == rows
