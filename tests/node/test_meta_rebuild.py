"""A lost metadata store, made again from the directories of nodes: who owns a shard then, and who does not."""

import asyncio
from collections.abc import Iterable, Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from shardkv.cli.main import main
from shardkv.control.shards.node_steps import Create, Drop, Fence, Serve, required_steps
from shardkv.errors import InvalidArgument, StoreLocked
from shardkv.servers.metadata.sqlite_store import SqliteStore
from shardkv.topology.documents import (
    CLUSTER_KEY,
    Change,
    ClusterDocument,
    CounterDocument,
    DesiredNodeDocument,
    KeyspaceDocument,
    NodeDocument,
    Replica,
    ShardDocument,
    encode_document,
)
from shardkv.topology.history import REBUILD_COUNTER
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaPut
from shardkv_node.engine.options import Options
from shardkv_node.engine.store import Store
from shardkv_node.offline.meta_rebuild import rebuild
from shardkv_node.state_files import TOPOLOGY_FILE, FenceFile, NodeIdentity, encode_topology

REVISION = 50


def topology(shards: Sequence[ShardDocument], *, revision: int = REVISION, cluster: str = "c") -> Topology:
    documents = {
        CLUSTER_KEY: ClusterDocument(cluster_id=cluster, nodes_wanted=2, partition="hash", shards=2, split_at=[]),
        "keyspaces/default": KeyspaceDocument("default", "hash"),
        **{f"nodes/node-{n}": NodeDocument(f"node-{n}", f"3{n}" * 16, 1, "127.0.0.1:1", 1) for n in (1, 2)},
        **{f"shards/{shard.id}": shard for shard in shards},
    }
    return Topology().with_entries(revision, [(key, encode_document(each)) for key, each in documents.items()])


def shard(number: int, node: str, *, epoch: int = 1, **more: object) -> ShardDocument:
    half = 2**63
    start, stop = (0, half) if number == 1 else (half, None)
    return ShardDocument(number, "default", start, stop, epoch, node, **more)  # type: ignore[arg-type]


def make_node(
    root: Path, name: str, labels: Iterable[bytes], known: Topology, fences: Sequence[Fence] = (), cluster: str = "c"
) -> None:
    directory = root / name
    directory.mkdir()
    NodeIdentity(str(directory), name).join(cluster, 1)
    store = Store.open(
        str(directory / "store"),
        Options(workers=0, disk_reserve_bytes=0),
        post=lambda call: call(),
        random_bytes=lambda size: name[-1].encode() * size,
    )
    store.tablets.create_many(list(labels))
    store.close()
    asyncio.run(FenceFile(str(directory)).add(fences))
    (directory / TOPOLOGY_FILE).write_bytes(encode_topology(known))


def made(root: Path) -> Topology:
    async def read() -> Topology:
        store = SqliteStore(root / "meta")
        found = await store.read("")
        await store.aclose()
        return Topology().with_entries(found.revision, [(one.key, one.value, one.revision) for one in found.entries])

    return asyncio.run(read())


def served(found: Topology, node: str, labels: Iterable[bytes]) -> set[int]:
    """The shards that the node serves by this topology, from data that it has."""
    steps = required_steps(node, 2, found, labels, ())
    assert steps is not None and not any(isinstance(step, Create) for step in steps)
    return {step.shard for step in steps if isinstance(step, Serve)}


def test_every_shard_is_served_again_by_its_newest_owner_at_a_higher_epoch(tmp_path: Path) -> None:
    older = topology([shard(1, "node-1"), shard(2, "node-2", epoch=6, owned_since=4)], revision=40)
    newer = topology([shard(1, "node-1", epoch=3), shard(2, "node-2", epoch=6, owned_since=4)])
    make_node(tmp_path, "node-1", [b"1"], newer, [Fence(1, 7, "d")])
    make_node(tmp_path, "node-2", [b"1@8", b"2@4"], older)  # shard 1 moved there after both were saved
    report = rebuild(str(tmp_path))
    found = made(tmp_path)
    assert (report.revision, report.missing, found.revision > REVISION) == (REVISION, {}, True)
    assert served(found, "node-1", [b"1"]) == set()
    assert served(found, "node-2", [b"1@8", b"2@4"]) == {1, 2}
    assert found.shards[1].epoch > 8 and found.shards[2].epoch > 6
    assert found.nodes["node-2"].store_id == "32" * 16, "an empty directory cannot take its name"
    found.keyspace("default").check()


def test_a_shard_whose_newest_owner_is_lost_goes_to_nobody_unless_that_is_accepted(tmp_path: Path) -> None:
    known = topology([shard(1, "node-2", epoch=5, owned_since=5, last_change="d"), shard(2, "node-2")])
    make_node(tmp_path, "node-1", [b"1"], known)
    report = rebuild(str(tmp_path))
    assert report.missing == {"node-2": [1, 2]} and "--accept-data-loss node-2" in report.as_text()
    found = made(tmp_path)
    assert {each.node for each in found.shards.values()} == {"node-2"}
    assert served(found, "node-1", [b"1"]) == set()
    assert [replace(found.shards[number], doubt=None) for number in (1, 2)] == [known.shards[1], known.shards[2]]
    assert served(found, "node-2", []) == set(), "an empty one does not take its place"
    report = rebuild(str(tmp_path), ["node-2"])
    assert (report.missing, report.given) == ({}, {"node-2": [1, 2]})
    assert Path(report.kept).is_dir()
    assert {each.node for each in made(tmp_path).shards.values()} == {"node-1"}


@pytest.mark.parametrize("replicas", [[], [Replica("node-2", "32" * 16, 1, in_sync=True)]])
def test_a_removed_node_gets_no_lost_shard(tmp_path, replicas):
    removed = ("wanted/node-3", encode_document(DesiredNodeDocument("node-3", state="removed")))
    known = topology([shard(number, "node-2", replicas=replicas) for number in (1, 2)])
    for name in ("node-1", "node-3"):
        make_node(tmp_path, name, [], known.with_entries(REVISION + 1, [removed]))
    rebuild(str(tmp_path), ["node-2"])
    assert {each.node for each in made(tmp_path).shards.values()} == {"node-1"}


@pytest.mark.parametrize("target_is_here", [True, False])
def test_a_shard_that_was_just_moving_is_given_back_only_if_its_target_is_here(
    tmp_path: Path, target_is_here: bool
) -> None:
    change = Change("d", "move", 1, 1, "node-2", 1)
    known = topology([shard(1, "node-1", change=change), shard(2, "node-1")])
    make_node(tmp_path, "node-1", [b"1", b"2"], known, [Fence(1, 1, "d")])
    if target_is_here:
        make_node(tmp_path, "node-2", [b"1/d@45"], known)
    report = rebuild(str(tmp_path))
    assert report.missing == ({} if target_is_here else {"node-2": [1]})
    assert served(made(tmp_path), "node-1", [b"1", b"2"]) == ({1, 2} if target_is_here else {2})


@pytest.mark.parametrize(
    ("here", "accepted", "owners"),
    [
        (["node-1", "node-2"], [], ["node-1"]),
        (["node-1"], [], []),
        (["node-1"], ["node-2"], ["node-1"]),
        (["node-2"], ["node-1"], ["node-2"]),
    ],
)
def test_the_replica_of_an_unfinished_move_is_not_taken_for_the_shard(tmp_path, here, accepted, owners):
    labels = {"node-1": [b"1"], "node-2": [b"1@2"]}
    replicas = [Replica("node-1", "31" * 16, 1, in_sync=True), Replica("node-2", "32" * 16, 2)]
    change = Change("d", "move", 1, 1, "node-2", 1, leaving="node-1")
    for name in here:
        make_node(
            tmp_path, name, labels[name], topology([shard(1, "node-1", epoch=2, change=change, replicas=replicas)])
        )
    assert rebuild(str(tmp_path), accepted).missing == ({} if owners else {"node-2": [1]})
    found = made(tmp_path)
    assert [name for name in labels if served(found, name, labels[name])] == owners
    dropping = [name for name in labels if Drop in map(type, required_steps(name, 2, found, labels[name], ()))]
    assert len(dropping) == len(owners) and (found.shards[1].epoch > 1000) == bool(owners)


def test_nodes_of_two_clusters_and_a_running_cluster_are_refused_by_name(tmp_path: Path) -> None:
    make_node(tmp_path, "node-1", [b"1"], topology([shard(1, "node-1")]))
    store = Store.open(str(tmp_path / "node-1" / "store"), Options(workers=0), post=lambda call: call())
    with pytest.raises(StoreLocked, match="in use"):
        rebuild(str(tmp_path))
    store.close()
    make_node(tmp_path, "node-2", [], topology([shard(1, "node-1")], cluster="other"), cluster="other")
    with pytest.raises(InvalidArgument, match="node-1 to c; node-2 to other"):
        rebuild(str(tmp_path))
    assert not (tmp_path / "meta").exists()


def test_what_each_node_alone_has_saved_is_merged(tmp_path):
    moved = {"epoch": 4, "owned_since": 3, "last_change": "d"}
    make_node(tmp_path, "node-1", [b"2@3"], topology([shard(1, "node-1"), shard(2, "node-1", **moved)], revision=51))
    make_node(tmp_path, "node-2", [b"1@3"], topology([shard(1, "node-2", **moved), shard(2, "node-2")]))
    assert not rebuild(str(tmp_path)).missing
    assert [(each.node, each.last_change) for each in made(tmp_path).keyspace("default").shards] == [
        ("node-2", "d"),
        ("node-1", "d"),
    ]


def test_a_shard_that_awaits_its_upload_is_not_missing(tmp_path):
    make_node(tmp_path, "node-1", [], topology([shard(1, "node-1", restoring=True)]))
    assert not rebuild(str(tmp_path)).missing and made(tmp_path).shards[1].awaits_upload


def test_rebuilds_from_different_directories_give_out_different_ids(tmp_path):
    counters = []
    for name in ("node-1", "node-2"):
        (tmp_path / name).mkdir()
        make_node(tmp_path / name, name, [], topology([shard(1, "node-1")]))
        rebuild(str(tmp_path / name))
        counters.append(made(tmp_path / name).counters["counters/shard_id"].next)
    assert counters == [100_002, 200_002]


def test_an_old_copy_of_a_directory_proves_nothing(tmp_path):
    later = ("nodes/node-2", encode_document(NodeDocument("node-2", "32" * 16, 5, "127.0.0.1:1", 1)))
    known = topology([shard(1, "node-1"), shard(2, "node-2")])
    make_node(tmp_path, "node-1", [b"1"], known.with_entries(REVISION + 1, [later]))
    make_node(tmp_path, "node-2", [b"2"], known)
    assert rebuild(str(tmp_path)).missing == {"node-2": [2]}
    assert rebuild(str(tmp_path), ["node-2"]).given == {"node-2": [2]}
    assert served(made(tmp_path), "node-2", [b"2"]) == {2} and made(tmp_path).shards[2].term_min > 1000


def make_store(root, *later):
    """A store that has seen start 5 of these nodes."""
    (root / "meta").mkdir()
    store, nodes = SqliteStore(root / "meta"), [NodeDocument(f"node-{n}", f"3{n}" * 16, 5, "h:1", 1) for n in later]
    store.restore(70, [MetaPut(f"nodes/{node.name}", encode_document(node)) for node in nodes])
    asyncio.run(store.aclose())
    return store.path


def make_both_nodes(root, *entries):
    known = topology([shard(1, "node-1"), shard(2, "node-2")]).with_entries(REVISION + 1, entries)
    for number in (1, 2):
        make_node(root, f"node-{number}", [b"%d" % number], known)


def test_the_replaced_store_shows_that_a_directory_is_an_old_copy(tmp_path):
    make_both_nodes(tmp_path)
    stored = make_store(tmp_path, 2).read_bytes()
    for _ in range(2):
        report = rebuild(str(tmp_path))
        assert (report.missing, report.old_copies) == ({"node-2": [2]}, ["node-2"])
    assert "with `--accept-data-loss node-2`" in report.as_text() and "cluster recover" not in report.as_text()
    assert (tmp_path / "meta.before-1/meta.sqlite3").read_bytes() == stored
    assert not rebuild(str(tmp_path), ["node-2"]).missing
    assert not rebuild(str(tmp_path)).missing
    assert served(made(tmp_path), "node-2", [b"2"]) == {2}


def test_the_last_start_of_an_absent_node_is_taken_from_the_replaced_store(tmp_path):
    make_node(tmp_path, "node-1", [b"1"], topology([shard(1, "node-1"), shard(2, "node-2")]))
    make_store(tmp_path, 2)
    rebuild(str(tmp_path))
    assert made(tmp_path).nodes["node-2"].incarnation == 5


@pytest.mark.parametrize("damage", [(b"SQLite format", b"SQLite formal"), (b"CREATE TABLE", b"CREATE T\xc1BLE")])
def test_a_damaged_store_is_replaced_and_the_report_says_so(tmp_path, damage, capsys):
    make_both_nodes(tmp_path)
    path = make_store(tmp_path, 2)
    path.write_bytes(path.read_bytes().replace(*damage))
    assert main(["meta", "rebuild", str(tmp_path)]) == 1
    assert "Not checked: whether the directory of a node is an old copy" in capsys.readouterr().out
    assert served(made(tmp_path), "node-2", [b"2"]) == {2}


def test_a_store_from_before_the_last_rebuild_is_no_witness(tmp_path):
    make_both_nodes(tmp_path, (REBUILD_COUNTER, encode_document(CounterDocument(1000))))
    make_store(tmp_path, 2)
    assert not rebuild(str(tmp_path)).missing


def test_an_accepted_old_copy_cannot_start_while_its_shard_is_in_doubt(tmp_path):
    replicas = [Replica(f"node-{n}", since=0, in_sync=True, disk=f"3{n}" * 16) for n in (1, 2)]
    known = topology([shard(number, "node-1", replicas=replicas) for number in (1, 2)])
    for name in ("node-1", "node-2"):
        make_node(tmp_path, name, [b"1", b"2"], known)
    make_store(tmp_path, 1, 2)
    report = rebuild(str(tmp_path), ["node-1"])
    assert made(tmp_path).nodes["node-1"].incarnation == 5
    assert "`--accept-data-loss node-1 --accept-data-loss node-2`" in report.as_text()
    assert not rebuild(str(tmp_path), ["node-1", "node-2"]).missing
