"""What is acknowledged outlives a power loss: the real files, after exactly the syncs that were really made.

`CrashVfs` shows that the engine syncs at the right moments; this shows that those syncs reach the kernel.
"""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from shardkv.base.data_directory import DirectoryLock
from shardkv.cli.data.export import open_output
from shardkv.control.shards.node_steps import Fence
from shardkv.launcher.state import ClusterFile, ClusterPaths, read_state, write_state
from shardkv.servers.metadata.sqlite_store import SqliteStore
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.store import Store
from shardkv_node.replication.download import _File
from shardkv_node.replication.links import Piece
from shardkv_node.state_files import FenceFile, NodeIdentity
from tests.node.engine.store_driver import TINY, Driver, scan
from tests.node.engine.table_builders import write_table
from tests.node.synced_disk import SyncedDisk


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[SyncedDisk]:
    disk = SyncedDisk(monkeypatch)
    yield disk
    disk.close()
    assert disk.renamed_early == []


def open_store(directory: Path) -> Store:
    return Store.open(str(directory), TINY, vfs=OsVfs(), post=lambda call: call(), syncer=InlineSyncer())


def test_a_store_in_a_new_directory_has_every_acknowledged_write(tmp_path: Path, disk: SyncedDisk) -> None:
    root = tmp_path / "root"
    root.mkdir()
    driver = Driver(open_store(root / "new" / "store"))
    for number in range(40):  # several flushes, compactions and manifests
        driver.write([(b"k%02d" % (number % 30), b"%d" % number * 40)])
        if number % 8 == 0:
            found = open_store(disk.after_power_loss(root, tmp_path / f"after {number}") / "new" / "store")
            assert scan(found, driver.tablet) == dict(sorted(driver.states[-1].items()))
            found.close()
    assert driver.store.stats()["flushes"] > 3 and driver.store.stats()["compactions"] > 1
    driver.store.close()


def test_a_file_that_another_node_sent_is_on_disk_when_it_has_its_name(tmp_path: Path, disk: SyncedDisk) -> None:
    sent, incoming = tmp_path / "000001-00000000.sst", tmp_path / "incoming"
    meta = write_table(OsVfs(), str(sent), {b"k%d" % number: b"v" for number in range(9)})
    incoming.mkdir()
    file = _File(OsVfs(), str(incoming), meta)
    data = sent.read_bytes()
    file.put(0, Piece.of(data))
    file.finish()
    assert disk.durable_bytes(incoming / meta.file_name) == (incoming / meta.file_name).read_bytes() == data


def test_the_incarnation_and_the_fences_of_a_node_are_kept(tmp_path: Path, disk: SyncedDisk) -> None:
    root = tmp_path / "root"
    root.mkdir()
    identity, fences = NodeIdentity(str(root), "node-1"), FenceFile(str(root))
    for start in (1, 2):
        identity.begin()
        asyncio.run(fences.add([Fence(start, 7, "c0ffee")]))
        after = disk.after_power_loss(root, tmp_path / f"after {start}")
        assert NodeIdentity(str(after), "node-1").file.incarnation == start
        assert FenceFile(str(after)).all == {Fence(shard, 7, "c0ffee") for shard in range(1, start + 1)}


def test_the_metadata_store_is_found_again_and_syncs_each_change(tmp_path: Path, disk: SyncedDisk) -> None:
    root = tmp_path / "root"
    root.mkdir()
    store = SqliteStore(root)
    try:
        after = disk.after_power_loss(root, tmp_path / "after")
        assert (after / store.path.name).exists()
        full = 2  # SQLite syncs by itself, which is not seen here: https://sqlite.org/pragma.html#pragma_synchronous
        assert store._db.execute("PRAGMA synchronous").fetchone() == (full,)
    finally:
        asyncio.run(store.aclose())


def test_a_new_cluster_is_found_again_with_its_shape_and_its_metadata(tmp_path: Path, disk: SyncedDisk) -> None:
    root = tmp_path / "root"
    root.mkdir()
    layout = ClusterPaths(root / "new" / "cluster")
    layout.create_directories()
    for port in (1, 2):
        shape = ClusterFile(nodes=1, partition="hash", shards=1, split_at=[], port=port)
        write_state(layout.cluster_file, shape)
        after = ClusterPaths(disk.after_power_loss(root, tmp_path / f"after {port}") / "new" / "cluster")
        assert read_state(after.cluster_file, ClusterFile) == shape
    lock = DirectoryLock(layout.data_of("meta") / "LOCK")  # as the metadata process does
    asyncio.run(SqliteStore(layout.data_of("meta")).aclose())
    lock.release()
    assert list((disk.after_power_loss(root, tmp_path / "after") / "new" / "cluster" / "meta").glob("*.sqlite3"))


def test_an_export_takes_its_name_once_it_is_on_disk(tmp_path: Path, disk: SyncedDisk) -> None:
    exported = tmp_path / "export.jsonl"
    with open_output(str(exported)) as out:
        out.write(b"rows")
    assert disk.durable_bytes(exported) == exported.read_bytes() == b"rows"
