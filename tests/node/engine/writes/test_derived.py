"""Pops and new TTLs: what they make of the value a key has, in whatever part of the store it is.

`test_increment.py` has the increments.
"""

import math
from pathlib import Path

import pytest

from shardkv.errors import InvalidArgument, LockHeld, StoreClosed
from shardkv_node.engine import Engine
from shardkv_node.engine.rows.columns import DELETE, PUT, PUT_EXPIRING
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.node.engine.clock import START_MS, Clock, open_at
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import commit, commit_write, open_store, scan, sync_group

SESSION = bytes(16)


def pop(tablet: int, key: bytes = b"k", number: int = 0) -> WriteRequest:
    token = (SESSION, number) if number else None
    return WriteRequest(tablet, [key], DELETE, [b""], want_existed=True, pops=True, token=token, again=True)


def expire(tablet: int, at_ms: int, key: bytes = b"k") -> WriteRequest:
    kind = PUT_EXPIRING if at_ms else PUT
    return WriteRequest(tablet, [key], kind, [b""], expiries=at_ms, want_existed=True, keeps_value=True)


def settle(store: Store, where: str, writes: list[WriteRequest]) -> None:
    """Apply the writes one after the other, or in one group; flush in between when they are to meet a table."""
    if where == "group":
        group = store.writer.log_group(writes)
        sync_group(store, lambda error: store.writer.apply_group(group))
        return
    for write in writes:
        commit_write(store, write)
        if where == "table":
            store.freezer.flush()


@pytest.mark.parametrize("where", ["memory", "table", "group"])
def test_a_new_ttl_keeps_the_value_wherever_it_is(where: str) -> None:
    clock, vfs = Clock(), CrashVfs()
    store = open_at(vfs, clock)
    tablet = store.tablets.create(b"t")
    put = WriteRequest(tablet, [b"k"], PUT, [b"v"])
    writes = [put, expire(tablet, START_MS + 50), expire(tablet, START_MS + 100), expire(tablet, START_MS + 9, b"none")]
    settle(store, where, writes)
    assert [write.existed for write in writes[1:]] == [[True], [True], [False]]
    assert writes[1].version > put.version
    store = open_at(vfs.crash(), clock)
    clock.now_ms = START_MS + 99
    assert scan(store, tablet) == {b"k": b"v"} and store.get_row(tablet, b"k") == (b"v", writes[2].version, 1)
    settle(store, where, [expire(tablet, 0)])
    clock.now_ms = START_MS + 100
    assert store.get_row(tablet, b"k") == (b"v", store.get_versioned(tablet, b"k")[1], 0)  # type: ignore[index]


@pytest.mark.parametrize("where", ["memory", "table", "group"])
def test_a_pop_returns_what_the_writes_before_it_left(where: str) -> None:
    store = open_store(CrashVfs())
    tablet = store.tablets.create(b"t")
    pops = [pop(tablet) for _ in range(4)]
    puts = [WriteRequest(tablet, [b"k"], PUT, [value]) for value in (b"1", b"")]
    settle(store, where, [pops[0], puts[0], pops[1], pops[2], puts[1], pops[3]])
    assert [write.popped for write in pops] == [None, b"1", None, b""]
    assert scan(store, tablet) == {}


def test_a_pop_that_comes_again_returns_the_same_value_also_after_a_crash() -> None:
    vfs = CrashVfs()
    store = open_store(vfs)
    tablet = store.tablets.create(b"t")
    commit(store, tablet, [(b"k", b"first")])
    assert commit_write(store, pop(tablet, number=1)).popped == b"first"
    commit(store, tablet, [(b"k", b"second")])
    for _ in range(2):
        again = commit_write(store, pop(tablet, number=1))
        assert (again.popped, again.existed) == (b"first", [True]) and store.get(tablet, b"k") == b"second"
        store.freezer.flush()
        store = open_store(vfs.crash())
    assert commit_write(store, pop(tablet, number=2)).popped == b"second"


def test_the_engine_has_the_calls_of_the_clients(tmp_path: Path) -> None:
    with Engine.open(tmp_path, workers=0) as engine:
        assert engine.get("k", "none") == "none" and not engine.exists("k") and engine.ttl("k") is None
        assert not engine.expire("k", 60) and not engine.persist("k") and engine.pop("k", b"none") == b"none"
        engine.put("k", "v", ttl=60)
        with engine.snapshot() as before:
            assert 50 < (engine.ttl("k") or 0) <= 60 and engine.persist("k") and engine.ttl("k") == math.inf
            assert before.ttl("k") != math.inf and before.get("nothing", 5) == 5
        assert engine.expire("k", 3600) and 3500 < (engine.ttl("k") or 0) <= 3600
        assert engine.exists("k") and engine.pop("k") == b"v" and engine.pop("k") is None
        assert [engine.incr("n", ttl_if_new=60), engine.incr("n", ttl_if_new=3600)] == [1, 2]
        assert 50 < (engine.ttl("n") or 0) <= 60
        with pytest.raises(InvalidArgument, match="not both"):
            engine.incr("n", ttl=1, ttl_if_new=1)
        assert engine.delete("n", "k", "n") == 1 and engine.delete("n") is False
        with engine.lock("l", ttl=60) as lock, pytest.raises(LockHeld):
            engine.lock("l", ttl=60, wait=0).acquire()
        assert lock.fence and not engine.exists("l")
    for call in (engine.pop, engine.ttl, engine.persist, engine.exists):
        with pytest.raises(StoreClosed):
            call("k")
