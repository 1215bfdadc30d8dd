"""A key whose extension is being synced does not expire and reappear."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import ConditionFailed
from shardkv_node.engine import Engine
from tests.node.engine.embedded.gates import gated_engine
from tests.worlds.waiting import until

READS = [
    lambda engine: engine.get("k"),
    lambda engine: engine.exists("k"),
    lambda engine: engine.ttl("k"),
    lambda engine: engine.get_versioned("k"),
    lambda engine: engine.get_many(["k"])["k"],
    lambda engine: list(engine.scan()),
    lambda engine: engine.count(),
    lambda engine: engine.snapshot().get("k"),
]
EXTENSIONS = {
    "expire": lambda engine, version: engine.expire("k", 10_000),
    "persist": lambda engine, version: engine.persist("k"),
    "incr": lambda engine, version: engine.incr("k", ttl=10_000),
    "condition": lambda engine, version: engine.put("k", "2", if_version=version),
}


@pytest.mark.parametrize("extension", EXTENSIONS)
def test_reads_wait_for_an_extension_once_the_key_has_expired(extension):
    vfs, engine = gated_engine()
    vfs.open.set()
    with engine, ThreadPoolExecutor(len(READS) + 1) as threads:
        version = engine.put("k", "1", ttl=1000)
        vfs.open.clear()
        vfs.waiting.clear()
        extending = threads.submit(EXTENSIONS[extension], engine, version)
        try:
            assert vfs.waiting.wait(10)
            assert all(read(engine) for read in READS) and engine.get("other") is None
            later_ms = engine._store.time_ms() + 2_000_000
            engine._store.clock.now_ms = lambda: later_ms
            reading = [threads.submit(read, engine) for read in READS]
            until(lambda: engine._commits._pauses + sum(one.done() for one in reading) == len(READS))
        finally:
            vfs.open.set()
        assert extending.result()
        assert [bool(one.result()) for one in reading] == [True] * len(READS)


@pytest.mark.parametrize("flushed", [False, True])
@pytest.mark.parametrize("read", [READS[0], READS[1], READS[4]])
def test_a_read_that_pauses_across_a_put_and_the_old_expiry_finds_the_key(tmp_path, read, flushed):
    with Engine.open(tmp_path, workers=0) as engine:
        engine.put("k", "old", ttl=1000)
        if flushed:
            engine.flush()
        tablet = engine._store.tablets.find(engine._tablet)

        def after_a_pause():
            engine.put("k", "new")
            return engine._store.time_ms() + 2_000_000

        tablet.clock = after_a_pause
        assert read(engine)


class Holds:
    """Keys of which one expires during each attempt of `book`."""

    def __init__(self, engine):
        self.engine, self.now_ms, self.counts = engine, engine._store.time_ms() + 1000, []
        engine._store.clock.now_ms = lambda: self.now_ms
        engine.batch_put([f"hold:{number}" for number in range(9)], ["5"] * 9, ttl=[10 * (n + 1) for n in range(9)])

    def book(self, tx, then=lambda: None):
        first = next(iter(tx.scan(prefix="hold:")))[0]
        self.counts.append(tx.count(prefix="hold:"))
        tx.incr(first, ttl=1000)
        self.now_ms += 10_000
        if len(self.counts) == 3:
            then()


def test_a_transaction_commits_although_its_keys_keep_expiring_and_reads_wait_for_it(tmp_path):
    with Engine.open(tmp_path, workers=0) as engine, ThreadPoolExecutor(3) as threads:
        holds, reading = Holds(engine), []

        def read_in_other_threads():
            reads = [lambda: engine.get("hold:2"), lambda: engine.snapshot().get("hold:2"), engine.count]
            reading.extend(map(threads.submit, reads))
            until(lambda: len(engine._commits.reservations.queue) - 1 + sum(one.done() for one in reading) == 3)

        engine.transact(holds.book, read_in_other_threads, timeout=60)
        assert holds.counts == [9, 8, 7]
        assert [one.result() for one in reading] == [b"6", b"6", 7]
        assert engine._guard.finished == engine._guard.started


@pytest.mark.parametrize("call", [lambda engine: engine.get("hold:2"), lambda engine: engine.put("other", "v")])
def test_a_transaction_runs_again_if_its_own_thread_sees_the_expiry_or_writes(tmp_path, call):
    with Engine.open(tmp_path, workers=0) as engine:
        holds = Holds(engine)
        engine.transact(holds.book, lambda: call(engine), timeout=60)
        assert holds.counts == [9, 8, 7, 6]
        assert engine.get_many(["hold:2", "hold:3"]) == {
            "hold:2": None,
            "hold:3": b"6",
        }


def put_if_current(engine):
    with pytest.raises(ConditionFailed):
        engine.put("hold:2", "v", if_version=1)


@pytest.mark.parametrize(
    "write", [put_if_current, lambda engine: engine.expire("hold:2", 5), lambda engine: engine.pop("hold:2")]
)
def test_a_transaction_runs_again_if_a_write_without_effect_has_seen_the_expiry(tmp_path, write):
    with Engine.open(tmp_path, workers=0) as engine:
        holds = Holds(engine)
        engine.transact(holds.book, lambda: write(engine), timeout=60)
        assert holds.counts == [9, 8, 7, 6]
