"""A freeze holds up writes until its syncs are done, so it lets the deletion of files finish first."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv_node.engine import Engine
from shardkv_node.engine.embedded import maintenance
from shardkv_node.engine.files.cleanup import ThreadTasks
from shardkv_node.engine.freezer import Freezer

MEMTABLE_BYTES = 400_000


@pytest.fixture
def deleting(tmp_path, monkeypatch):
    """An engine that is deleting a file until the event is set, and the size of the memtable at each freeze."""
    may_delete, frozen_bytes, tasks = threading.Event(), [], ThreadTasks()
    monkeypatch.setattr(Freezer, "is_short", lambda _: True)
    monkeypatch.setattr(Freezer, "freeze", lambda self, **_: frozen_bytes.append(self._groups.active_bytes))
    with Engine.open(tmp_path / "store", durability="os", memtable_bytes_max=MEMTABLE_BYTES, workers=0) as engine:
        files = engine._store.catalog.files
        monkeypatch.setattr(files, "_tasks", tasks)
        tasks.submit(lambda: not may_delete.wait())
        (tmp_path / "unused").touch()
        files.remove(str(tmp_path / "unused"))
        yield engine, may_delete, frozen_bytes
        may_delete.set()
        tasks.close()


def put_rows(engine, first, count):
    for number in range(first, first + count):
        engine.put_many({b"%06d" % number: bytes(10_000)})


def test_full_memtables_wait_until_the_file_is_deleted(deleting):
    engine, may_delete, frozen_bytes = deleting
    put_rows(engine, 0, 42)
    assert not frozen_bytes
    may_delete.set()
    engine._store.catalog.files._tasks.close()
    put_rows(engine, 42, 1)
    assert frozen_bytes


def test_they_grow_by_a_quarter_at_most(deleting):
    engine, _, frozen_bytes = deleting
    put_rows(engine, 0, 50)
    assert 1.25 <= frozen_bytes[0] / MEMTABLE_BYTES < 1.3


def test_a_flush_waits_too_while_writes_continue(deleting, monkeypatch):
    engine, may_delete, frozen_bytes = deleting
    is_waiting, wait = threading.Event(), maintenance.StoreGate.wait
    monkeypatch.setattr(maintenance, "REMOVAL_WAIT_S", 3600)
    monkeypatch.setattr(maintenance.StoreGate, "wait", lambda *arguments: is_waiting.set() or wait(*arguments))
    put_rows(engine, 0, 1)
    with ThreadPoolExecutor(1) as pool:
        flush = pool.submit(engine.flush)
        flush.add_done_callback(lambda _: is_waiting.set())
        is_waiting.wait()
        put_rows(engine, 1, 1)
        may_delete.set()
        flush.result()
    assert frozen_bytes[0] > 20_000  # with the row that was written during the wait


def test_a_flush_does_not_wait_forever(deleting, monkeypatch):
    engine, _, frozen_bytes = deleting
    monkeypatch.setattr(maintenance, "REMOVAL_WAIT_S", 0.01)
    put_rows(engine, 0, 1)
    engine.flush()
    assert frozen_bytes
