"""A key whose extension is being synced does not expire and reappear."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv_node.engine import Engine
from tests.node.engine.embedded.test_group_commit import gated_engine
from tests.worlds.cluster import until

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
