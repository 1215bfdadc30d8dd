"""The topology that a node saves: what is read back after changes, crashes and restarts, and how much a save writes."""

from pathlib import Path

import pytest

from shardkv.topology.documents import CLUSTER_KEY, ClusterDocument, KeyspaceDocument, RouterDocument, encode_document
from shardkv.topology.tokens import place_keyspace
from shardkv.topology.view import Entry, Topology
from shardkv_node.state_files import (
    CHANGES_BYTES_MIN,
    TOPOLOGY_CHANGES_FILE,
    TOPOLOGY_FILE,
    TopologyFile,
    decode_topology,
    encode_topology,
    read_topology,
)


def keyspace(number: int) -> list[Entry]:
    """The entries of a keyspace with 16 shards."""
    name = f"k{number}"
    shards = place_keyspace(name, "hash", shards=16, split_at=[], nodes=["n1", "n2"], first_id=1 + 16 * number)
    document = encode_document(KeyspaceDocument(name, "hash", shards=16))
    return [(f"keyspaces/{name}", document), *((f"shards/{shard.id}", encode_document(shard)) for shard in shards)]


def cluster(keyspaces: int) -> Topology:
    document = ClusterDocument(cluster_id="c", nodes_wanted=2, partition="hash", shards=2, split_at=[])
    entries = [entry for number in range(keyspaces) for entry in keyspace(number)]
    return Topology().with_entries(10, [(CLUSTER_KEY, encode_document(document)), *entries])


def check(directory: Path, expected: Topology) -> None:
    saved, whole = read_topology(directory), decode_topology(encode_topology(expected))
    assert saved is not None
    assert (saved.cluster_id, saved.revision) == (whole.cluster_id, whole.revision)
    assert sorted(saved.entries) == sorted(whole.entries)


def test_each_saved_topology_is_read_back(tmp_path: Path) -> None:
    assert read_topology(tmp_path) is None
    file, topology = TopologyFile(str(tmp_path)), cluster(2)
    router = encode_document(RouterDocument("r", "127.0.0.1:1", 1))
    steps: list[list[Entry]] = [
        [],
        keyspace(2),
        [("routers/r", router)],
        [(key, None) for key, *_ in keyspace(1)],
        [("counters/shard_id", b"\x81\xa4next\x07"), ("settings/controller", b"\x80")],
        [("settings/controller", None)],
    ]
    for revision, entries in enumerate(steps, 11):
        topology = topology.with_entries(revision, entries)
        file.save(topology)
        check(tmp_path, topology)


def test_a_record_that_a_crash_cut_off_is_ignored(tmp_path: Path) -> None:
    file, topology = TopologyFile(str(tmp_path)), cluster(2)
    file.save(topology)
    file.save(after := topology.with_entries(11, keyspace(2)))
    path = tmp_path / TOPOLOGY_CHANGES_FILE
    whole = path.read_bytes()
    file.save(after.with_entries(12, keyspace(3)))
    for size in range(len(whole), len(path.read_bytes()), 97):
        (tmp_path / "cut").mkdir(exist_ok=True)
        (tmp_path / "cut" / TOPOLOGY_FILE).write_bytes((tmp_path / TOPOLOGY_FILE).read_bytes())
        (tmp_path / "cut" / TOPOLOGY_CHANGES_FILE).write_bytes(path.read_bytes()[:size])
        check(tmp_path / "cut", after)


def test_changes_of_an_earlier_file_are_ignored(tmp_path: Path) -> None:
    file, topology = TopologyFile(str(tmp_path)), cluster(2)
    file.save(topology)
    file.save(topology.with_entries(11, keyspace(2)))
    newer = topology.with_entries(12, keyspace(3))
    (tmp_path / TOPOLOGY_FILE).write_bytes(encode_topology(newer))  # a start that crashed before it deleted the changes
    check(tmp_path, newer)
    TopologyFile(str(tmp_path)).save(newest := newer.with_entries(13, keyspace(4)))
    check(tmp_path, newest)


@pytest.mark.parametrize("keyspaces", [1, 200])
def test_a_save_writes_as_much_as_has_changed(tmp_path: Path, keyspaces: int) -> None:
    file, topology = TopologyFile(str(tmp_path)), cluster(keyspaces)
    file.save(topology)
    base = (tmp_path / TOPOLOGY_FILE).read_bytes()
    file.save(topology.with_entries(11, keyspace(keyspaces)))
    assert (tmp_path / TOPOLOGY_FILE).read_bytes() == base
    assert 1_000 < (tmp_path / TOPOLOGY_CHANGES_FILE).stat().st_size < 2_500


def test_the_changes_do_not_outgrow_the_topology(tmp_path: Path) -> None:
    file, topology = TopologyFile(str(tmp_path)), cluster(2)
    for revision in range(11, 111):
        topology = topology.with_entries(revision, keyspace(2))
        file.save(topology)
        assert (tmp_path / TOPOLOGY_CHANGES_FILE).stat().st_size < CHANGES_BYTES_MIN + 2_500
    check(tmp_path, topology)
