"""What things may be called, and that no name reaches anything but what it names."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from shardkv import Admin
from shardkv.base.names import Kind, check_name, is_name
from shardkv.control.commands.commands import ADMIN_COMMANDS, next_node_name
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import DesiredNodeDocument, encode_document
from tests.shardkv.admin.world import after, made, situation
from tests.worlds.cluster import cluster_world

SHARP = (
    "meta",
    "run",
    "logs",
    "router-1",
    "node-1",
    "default",
    "cluster",
    "..",
    "/",
    "-",
    "\0",
    "\n",
    " ",
    "$(x)",
    "é",
)
sharp = st.lists(st.sampled_from(SHARP), max_size=4).map("".join)
hostile = st.one_of(
    st.text(max_size=60),
    sharp,
    st.from_regex(r"[A-Za-z0-9._-]{1,60}", fullmatch=True),
)


def test_a_hostile_name_changes_nothing_but_what_it_names() -> None:
    """Without `st.text`, which first spends seconds on its tables of Unicode."""
    settings(max_examples=12)(given(sharp)(changes_only_what_it_names))()


@pytest.mark.long
@pytest.mark.search
def test_any_text_as_a_name_changes_nothing_but_what_it_names() -> None:
    settings(max_examples=1000)(given(hostile)(changes_only_what_it_names))()


@example("router-1")
@example("Meta")
@example("../node-1")
@example("\U00010400" * 48)
@example("node-" + "9" * 43)
def changes_only_what_it_names(name: str) -> None:
    topology = made(nodes=2)
    next_before = next_node_name(topology)
    for verb, own in (("add_node", f"wanted/{name or 'node-3'}"), ("create_keyspace", f"keyspaces/{name}")):
        try:
            txn, _ = ADMIN_COMMANDS[verb](situation(topology), {"name": name}, 77)
        except InvalidArgument as refused:
            assert "cannot name" in str(refused) or name in ("node-1", "node-2", "default")
            continue
        touched = {put.key for put in txn.puts}
        assert own in touched
        known = {"cluster", *(f"nodes/{each}" for each in topology.nodes), *(f"shards/{n}" for n in topology.shards)}
        assert not touched & known
        assert {key.split("/")[0] for key in touched - {own}} <= {"jobs", "shards", "counters"}
        if verb == "add_node" and name != next_before:
            assert check_name(next_node_name(after(topology, txn)), "node")


@pytest.mark.long
@pytest.mark.search
def test_a_running_cluster_is_as_it_was_after_a_thousand_hostile_names(tmp_path: Path) -> None:
    """Those that are names after all were tried above, without the work that a keyspace and a node are."""
    with cluster_world(tmp_path, "--nodes", "1", "--shards", "1") as world, Admin(world.address) as admin:
        with world.client() as db:
            db.put("k", "v")
        before = {name: world.pid(name) for name in world.records()}
        folders = {path.name for path in world.data_dir.rglob("*") if path.is_dir()}
        keyspaces = {"default"}

        @given(
            (hostile | st.text(st.characters(categories=["Cs"]))).filter(
                lambda name: name and not is_name(name, "node")
            )
        )
        @settings(max_examples=1000, database=None)
        def ask(name: str) -> None:
            with pytest.raises(InvalidArgument):
                admin.add_node(name)
            with suppress(InvalidArgument):
                keyspaces.add(admin.create_keyspace(name, shards=1).name)

        ask()
        assert [node.name for node in admin.nodes()] == ["node-1"]
        assert {keyspace.name for keyspace in admin.keyspaces()} == keyspaces
        assert {name: world.pid(name) for name in world.records()} == before
        assert {path.name for path in world.data_dir.rglob("*") if path.is_dir()} == folders
        assert world.status()["state"] == "serving"
        with world.client() as db:
            assert db.get("k") == b"v"


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        *(("node", name) for name in ("a", "node-1", "N.b_c-9", "x" * 100, "_a", "-a", "süd", "metal", "0")),
        ("router", "router-1"),
        ("metadata process", "meta"),
        ("keyspace", "meta"),
        ("host", "2001:db8::7"),
        ("host", "shardkv-0.shardkv.default.svc.cluster.local.a-long-zone.example.com"),
    ],
)
def test_ordinary_names_are_taken(kind: Kind, name: str) -> None:
    assert check_name(name, kind) == name


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        *(("node", name) for name in ("", ".", "..", "a/b", "a b", "a\n", "字" * 100, "x" * 101)),
        *(("node", name) for name in ("meta", "run", "logs", "LOGS", "launcher", "router-1", "router-x")),
        *(("router", name) for name in ("meta", "node-1", "launcher")),
        ("metadata process", "a/b"),
        ("keyspace", "é/"),
        ("host", "--insecure"),
        ("host", "a;b"),
    ],
)
def test_other_names_are_refused_with_a_sentence(kind: Kind, name: str) -> None:
    with pytest.raises(InvalidArgument, match=f"cannot name a {kind}.* (Use up to|Use another name)"):
        check_name(name, kind)


def test_a_number_that_somebody_chose_does_not_use_up_the_names_to_come() -> None:
    chosen = f"node-{'9' * 43}"
    topology = made(nodes=2).with_entries(11, [(f"wanted/{chosen}", encode_document(DesiredNodeDocument(chosen)))])
    assert next_node_name(topology) == "node-3"


@pytest.mark.parametrize("name", ["\ud800", 1 << 70, object()])
def test_what_cannot_even_be_sent_is_refused_at_once(name: Any) -> None:
    with Admin("127.0.0.1:1") as admin, pytest.raises(InvalidArgument, match="The arguments cannot be sent: "):
        admin.add_node(name)
