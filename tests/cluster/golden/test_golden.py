"""Today's programs start on the data directories of clusters that earlier versions made, and find everything in them.

`make.py` says what is in `v1` and `v2`. A failure here means that clusters in use would lose or misread something: keep
what is stored as it is, or bring an upgrade, document it, and add a golden directory of the new format beside this one.

A copy of the data is started as it is, on a port of its own.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from shardkv import Admin
from shardkv.topology.documents import decode_document
from tests.cluster.golden import contents
from tests.cluster.golden.directories import GOLDEN, Golden, check_rows
from tests.cluster.golden.identified_writes import IdentifiedWrite, send
from tests.worlds.cluster import ClusterWorld
from tests.worlds.waiting import until

NODES = ["node-1", "node-3"]


def missing(found: Any, expected: Any, where: str = "") -> list[str]:
    """Each place where `found` lacks something expected or has another value. It may have more fields than expected."""
    if isinstance(expected, dict) and isinstance(found, dict):
        return [
            problem
            for name, value in expected.items()
            for problem in (missing(found[name], value, f"{where}/{name}") if name in found else [f"no {where}/{name}"])
        ]
    if isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        return [
            problem
            for place, (one, other) in enumerate(zip(found, expected, strict=True))
            for problem in missing(one, other, f"{where}/{place}")
        ]
    return [] if found == expected else [f"{where}: {found!r} instead of {expected!r}"]


@pytest.fixture(scope="module", params=GOLDEN)
def golden(request: pytest.FixtureRequest) -> Golden:
    return GOLDEN[request.param]


@pytest.fixture
def copy(golden: Golden, tmp_path: Path) -> Path:
    return golden.copy_to(tmp_path / "data")


@pytest.fixture(scope="module")
def world(golden: Golden, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWorld]:
    """A cluster that was started on a copy, once the interrupted changes are over."""
    found = ClusterWorld(tmp_path_factory.mktemp("golden"))
    golden.copy_to(found.data_dir)
    try:
        found.start()
        with Admin(found.address) as admin:
            for name in NODES:
                admin.wait_joined(name)
            until(lambda: all(shard.change is None for shard in admin.shards()), what="no change is in progress")
        yield found
    finally:
        found.close()


@pytest.fixture(scope="module")
def admin(world: ClusterWorld) -> Iterator[Admin]:
    with Admin(world.address) as found:
        yield found


# The stored structures, before any program has changed them


def test_every_field_of_the_stored_documents_is_understood(golden: Golden, copy: Path) -> None:
    assert missing(contents.documents(copy), golden.documents) == []


def test_every_field_of_the_small_files_is_understood(golden: Golden, copy: Path) -> None:
    assert missing(contents.small_files(copy, NODES), golden.expected["files"]) == []


@pytest.mark.parametrize(
    ("version", "key"), [(each, key) for each in GOLDEN for key in GOLDEN[each].expected["specimens"]]
)
def test_every_field_a_document_can_have_is_understood(version: str, key: str) -> None:
    """Also those that a document has only for moments, such as the nodes on which a new keyspace is placed."""
    specimen = GOLDEN[version].expected["specimens"][key]
    document = decode_document(key, bytes.fromhex(specimen["stored"]))
    assert missing(contents.stored_form(document), specimen["fields"]) == []


# The running cluster


def test_all_rows_are_there_with_their_versions_and_nothing_else(golden: Golden, world: ClusterWorld) -> None:
    check_rows(world, golden)


def test_a_write_with_an_old_id_gets_its_old_outcome_and_changes_nothing(golden: Golden, world: ClusterWorld) -> None:
    """Dedupe records are kept for 25 hours; `make.py` had the nodes keep them for 100 years."""
    assert {each["record_in"] for each in golden.expected["writes"]} == {"log", "tables"}
    for each in golden.expected["writes"]:
        write = msgspec.convert(each["write"], IdentifiedWrite)
        assert send(world.address, write, again=True) == each["outcome"], each
    check_rows(world, golden)


def test_shards_have_their_tokens_owners_and_epochs(golden: Golden, admin: Admin) -> None:
    """The interrupted move was given up: its shard is where it was, and its epoch has risen by one."""
    moved = golden.interrupted["moved_shard"]
    found = {shard.id: shard for shard in admin.shards()}
    assert found.keys() == {document["id"] for document in golden.of_kind("shards/")}
    for document in golden.of_kind("shards/"):
        shard = contents.stored_form(found[document["id"]])
        expected = {name: document[name] for name in ("keyspace", "start", "stop", "node")}
        assert missing(shard, {**expected, "epoch": document["epoch"] + (document["id"] == moved)}) == []
        assert bool(shard["problem"]) == (document["id"] == moved)


def test_keyspaces_and_settings_are_as_they_were(golden: Golden, admin: Admin) -> None:
    assert missing(contents.stored_form(admin.settings()), golden.documents["settings/controller"]) == []
    found = {each.name: (each.partition, each.state, each.shards) for each in admin.keyspaces()}
    assert found == {"default": ("hash", "serving", 4), "people": ("range", "serving", 4)}


def test_jobs_are_as_they_were(golden: Golden, admin: Admin) -> None:
    found = {job.id: contents.stored_form(job) for job in admin.jobs()}
    assert found.keys() == {document["id"] for document in golden.of_kind("jobs/")}
    for document in golden.of_kind("jobs/"):
        expected = {name: value for name, value in document.items() if name != "attempts"}
        assert missing(found[document["id"]], expected) == []


def test_added_and_removed_nodes_are_known(golden: Golden, world: ClusterWorld, admin: Admin) -> None:
    found = {node.name: (node.state, node.wish, node.host, node.started_by) for node in admin.nodes()}
    host = found["node-1"][2]
    assert found == {
        "node-1": ("serving", "active", host, "launcher"),
        "node-2": ("removed", "removed", "golden-host", "launcher"),
        "node-3": ("serving", "active", host, "launcher"),
        "node-4": ("not joined", "active", "host-4", "operator"),
        "node-5": ("removed", "removed", "host-5", "operator"),
    }
    assert {node.name: node.incarnation for node in admin.nodes() if node.state == "serving"} == {
        name: golden.documents[f"nodes/{name}"]["incarnation"] + 1 for name in NODES
    }
    assert admin.status().cluster_id == golden.documents["cluster"]["cluster_id"]
    assert world.records().keys() == {"meta", *NODES, "router-1"}
    assert not (world.data_dir / "node-2").exists()


def test_nothing_is_left_of_the_interrupted_changes(admin: Admin) -> None:
    """No fence stands, no node has data of shards that it does not own, and none lacks data."""

    def left_over() -> list[int]:
        return [shard for node in admin.nodes() for shard in (*node.fenced, *node.kept, *node.missing)]

    until(lambda: not left_over(), what="nothing is left over")


def test_the_paused_move_is_resumed_and_loses_nothing(golden: Golden, world: ClusterWorld, admin: Admin) -> None:
    assert admin.wait_job(admin.resume_job(golden.interrupted["move"]).id).state == "done"
    assert {shard.id: shard.node for shard in admin.shards()}[golden.interrupted["moved_shard"]] == "node-3"
    check_rows(world, golden)


def test_rows_keep_the_time_at_which_they_expire(golden: Golden, world: ClusterWorld) -> None:
    """Clients cannot ask for it, so the stores are read once the cluster has stopped: this has to be the last test."""
    assert world.stop() == 0
    assert contents.expiries(world.data_dir, NODES) == golden.expected["expiries"]
