"""Both clients, through routers and direct, against a real cluster, with hash and with range keyspaces."""

import asyncio
import random
import secrets
import signal
from collections.abc import Iterator
from typing import Any

import psutil
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from shardkv import (
    Admin,
    AsyncClient,
    ConditionFailed,
    DeadlineExceeded,
    OutcomeUnknown,
    ShardUnavailable,
    UnknownKeyspace,
)
from shardkv.topology.tokens import TOKEN_OF
from tests.cases import examples, long_only
from tests.shardkv.client.faces import DIRECT_FACES, FACES, open_face
from tests.worlds.cluster import ClusterWorld, cluster_world
from tests.worlds.waiting import until

CUTS = ["city:F", "city:S", "k"]
"""Where the shards of the range keyspaces begin, among the keys of these tests."""


def clients(*default: str) -> list[Any]:
    """Every partition with every client; those that are not named in `default` are for the long battery."""
    names = [f"{partition} {face}" for partition in ("hash", "range") for face in (*FACES, *DIRECT_FACES)]
    assert set(default) <= set(names)
    return [pytest.param(name, marks=[] if name in default else pytest.mark.long) for name in names]


@pytest.fixture
def db(request: pytest.FixtureRequest, shared_cluster: ClusterWorld) -> Iterator[Any]:
    """A client of an empty keyspace, by partition and kind of client: "hash async direct"."""
    partition, _, face = request.param.partition(" ")
    with Admin(shared_cluster.address) as admin:
        name = f"end-to-end-{secrets.token_hex(4)}"
        if partition == "hash":
            admin.create_keyspace(name, shards=6)
        else:
            admin.create_keyspace(name, partition="range", split_at=CUTS)
        with open_face(face, shared_cluster.address, keyspace=name) as client:
            yield client


@pytest.mark.parametrize(
    "db", clients("hash sync", "range async", "hash async direct", "range sync direct"), indirect=True
)
def test_every_operation(db):
    db.put("user:1000", b"John")
    assert db.get("user:1000") == b"John"
    assert db.delete("user:1000") is True
    assert db.delete("user:1000") is False
    assert db.get("user:1000") is None
    db.put_many({"user:1001": "Alice", "user:1002": "Bob", "a": "1", "z": "2"})
    assert db.get_many(["user:1001", "nope", "a"]) == {"user:1001": b"Alice", "nope": None, "a": b"1"}
    db.batch_put(["user:1003", "user:1004"], ["Carol", "Dave"])
    db.write_in_batch(lambda batch: (batch.put("b", "1"), batch.delete("a"), batch.put("z", "3")))
    assert dict(db.scan("a", "c")) == {b"b": b"1"}
    assert [key for key, _ in db.get_range("user:1001", "user:1003")] == [b"user:1001", b"user:1002", b"user:1003"]
    assert db.delete_many(["b", "z", "nope"]) == 2
    assert [key for key, _ in db.scan(reverse=True)] == [b"user:100%d" % number for number in (4, 3, 2, 1)]
    assert db.ping() > 0
    assert db.status()["keyspaces"]


@pytest.mark.long
@pytest.mark.parametrize("db", clients("hash sync direct"), indirect=True)
@pytest.mark.search
def test_scans_equal_a_sorted_dict_across_flushes(db):
    """Random data, overwritten and deleted, several times the memtable; any range, either way, any limit."""
    rng = random.Random(3)
    model: dict[bytes, bytes] = {}
    for _ in range(3):
        heads = [b"", b"a", b"city:", b"k\xff", b"z", b"\xff"]
        pairs = {rng.choice(heads) + b"%d" % rng.randrange(4000): rng.randbytes(200) for _ in range(800)}
        db.put_many(pairs)
        model |= pairs
        gone = rng.sample(sorted(model), len(model) // 4)
        assert db.delete_many(gone) == len(gone)
        for key in gone:
            del model[key]
    assert list(db.scan()) == sorted(model.items())
    assert list(db.scan(reverse=True)) == sorted(model.items(), reverse=True)
    assert db.get_many([*model, *gone]) == model | dict.fromkeys(gone)

    bounds = st.one_of(st.sampled_from(sorted(model)), st.binary(max_size=3))

    @settings(max_examples=examples(25), deadline=None, suppress_health_check=list(HealthCheck))
    @given(one=bounds, other=bounds, limit=st.one_of(st.none(), st.integers(0, 50)), reverse=st.booleans())
    def check(one, other, limit, reverse):
        low, high = sorted((one, other))
        wanted = sorted((row for row in model.items() if low <= row[0] < high), reverse=reverse)
        assert list(db.scan(low, high, limit=limit, reverse=reverse)) == wanted[:limit]
        both_ends = sorted((key for key in model if low <= key <= high), reverse=reverse)
        assert [key for key, _ in db.get_range(low, high, limit=limit, reverse=reverse)] == both_ends[:limit]

    check()


@pytest.mark.long
@pytest.mark.parametrize("db", clients("hash async"), indirect=True)
def test_values_larger_than_a_reply_may_be_together(db):
    value = bytes(23 * 1024 * 1024 // 2)
    keys = [f"big:{number}" for number in range(3)]
    for key in keys:
        db.put(key, value, timeout=30)
    assert {key: len(found) for key, found in db.get_many(keys, timeout=30).items()} == dict.fromkeys(keys, len(value))
    assert sum(1 for _ in db.scan(prefix="big:", timeout=30)) == 3


@pytest.mark.parametrize("direct", [*long_only(False), True])
async def test_each_of_many_calls_at_once_gets_its_own_answer(world: ClusterWorld, direct: bool):
    keys = [f"{head}:at-once:{number}" for head in ("a", "city:G", "city:T", "x") for number in range(100)]

    async with AsyncClient(world.address, direct=direct, timeout=30) as db:
        for _ in range(2):
            versions = await asyncio.gather(*(db.put(key, key) for key in keys))
            found = await asyncio.gather(*(db.get(key, with_version=True) for key in keys))
            assert found == [(key.encode(), version) for key, version in zip(keys, versions, strict=True)]
            refused = await asyncio.gather(
                *(db.put(key, "", if_absent=True) for key in keys[:9]), return_exceptions=True
            )
            assert [one.detail["found"] for one in refused if isinstance(one, ConditionFailed)] == versions[:9]
            assert sorted(await asyncio.gather(*(db.incr("at-once") for _ in keys))) == list(range(1, len(keys) + 1))
            gone = await asyncio.gather(*(db.delete(key) for key in [*keys, "at-once", "none"]))
            assert gone == [True] * (len(keys) + 1) + [False]


@pytest.mark.parametrize("face", FACES)
def test_an_unknown_keyspace(face: str, shared_cluster: ClusterWorld) -> None:
    with open_face(face, shared_cluster.address, keyspace="nope") as db, pytest.raises(UnknownKeyspace, match="nope"):
        db.get("k")


def test_two_routers_take_clients_of_one_port(shared_cluster: ClusterWorld) -> None:
    routers = [name for name in shared_cluster.records() if name.startswith("router")]
    clients = [open_face("sync", shared_cluster.address) for _ in range(16)]
    seen = {client.status()["router"]["name"] for client in clients}
    for client in clients:
        client.close()
    assert seen == set(routers)


# Nodes that are down


@pytest.fixture(scope="module", params=[pytest.param("hash", marks=pytest.mark.long), "range"])
def world(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWorld]:
    """A cluster whose nodes stop and die; each test leaves it whole."""
    cuts = [option for cut in CUTS for option in ("--split-at", cut)]
    shape = ["--shards", "6"] if request.param == "hash" else ["--partition", "range", *cuts]
    with cluster_world(tmp_path_factory.mktemp(request.param), "--nodes", "2", *shape) as running:
        yield running


PROBES = [f"{head}:{number}" for head in ("a", "city:G", "city:T", "x") for number in range(4)]


def node_of_each_probe(world: ClusterWorld) -> dict[str, str]:
    with Admin(world.address) as admin:
        shards = admin.shards("default")
        (keyspace,) = admin.keyspaces()
    token_of = TOKEN_OF[keyspace.partition]
    return {key: [shard.node for shard in shards if shard.start <= token_of(key.encode())][-1] for key in PROBES}


@pytest.mark.long
def test_a_node_that_hangs_holds_up_only_its_own_shards(world: ClusterWorld) -> None:
    nodes = node_of_each_probe(world)
    hung = [key for key in PROBES if nodes[key] == "node-2"]
    with open_face("sync", world.address) as db:
        db.put_many(dict.fromkeys(PROBES, "v"))
        world.kill("node-2", number=signal.SIGSTOP)
        try:
            for key in PROBES:
                if key not in hung:
                    assert db.get(key, timeout=30) == b"v"
            for key in hung[:2]:
                with pytest.raises((DeadlineExceeded, ShardUnavailable)):
                    db.get(key, timeout=0.25)
            with pytest.raises(OutcomeUnknown):
                db.put(hung[0], "w", timeout=1)
        finally:
            world.kill("node-2", number=signal.SIGCONT)
        assert set(db.get_many(PROBES, timeout=30).values()) <= {b"v", b"w"}


@pytest.mark.long
def test_a_node_that_is_down_is_named_and_the_others_serve(world: ClusterWorld) -> None:
    nodes = node_of_each_probe(world)
    served = [key for key in PROBES if nodes[key] != "node-2"]
    with open_face("sync", world.address) as db:
        db.put_many(dict.fromkeys(PROBES, "v"))
        shards = db.status()["keyspaces"]["default"]["shards"]
        lost = {shard["id"] for shard in shards if shard["node"] == "node-2"}
        world.kill("launcher", number=signal.SIGSTOP)
        try:
            world.kill("node-2")
            with pytest.raises(ShardUnavailable) as caught:
                db.get_many(PROBES, timeout=2)
            assert caught.value.detail["shard"] in lost
            assert f"Shard {caught.value.detail['shard']} is unavailable" in str(caught.value)
            with pytest.raises(ShardUnavailable, match="operations") as caught:
                db.put_many(dict.fromkeys(PROBES, "w"), timeout=2)
            assert set(caught.value.detail["shards"]) <= lost
            assert caught.value.detail["applied"] == len(served)
            assert caught.value.detail["refused"] == len(PROBES) - len(served)
        finally:
            world.kill("launcher", number=signal.SIGCONT)
        db.put_many(dict.fromkeys(PROBES, "x"), timeout=60)
        assert db.get_many(PROBES) == dict.fromkeys(PROBES, b"x")


async def test_a_call_that_no_router_answers_times_out_also_if_its_node_is_down(world: ClusterWorld) -> None:
    nodes = await asyncio.to_thread(node_of_each_probe, world)
    lost = next(key for key in PROBES if nodes[key] == "node-2")
    routers = [name for name in world.records() if name.startswith("router")]
    async with AsyncClient(world.address) as db:
        for _ in range(10):
            await asyncio.gather(*(db.get(key, timeout=30) for key in PROBES))
        world.kill("launcher", number=signal.SIGSTOP)
        try:
            node = psutil.Process(world.pid("node-2"))
            world.kill("node-2")
            await asyncio.to_thread(until, lambda: node.status() == psutil.STATUS_ZOMBIE and node.num_threads() == 1)
            await asyncio.sleep(0.1)  # for the client to read the end of its connection
            world.kill(*routers, number=signal.SIGSTOP)
            with pytest.raises(DeadlineExceeded):
                await db.get(lost, timeout=0.3)
        finally:
            world.kill(*routers, "launcher", number=signal.SIGCONT)
        assert await db.get(lost, timeout=60) == await db.get(lost, timeout=60)
