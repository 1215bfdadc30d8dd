"""Reads of the embedded engine while other threads write, freeze, flush and compact.

A get that starts after a put returned must find that value or a newer one, and never one that the key did not have. If
it reads two keys that are always written together, both have the same value.
"""

import random
import sys
import threading
import time
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from shardkv.errors import StoreClosed
from shardkv_node.engine import Engine
from shardkv_node.engine.embedded.reader import EngineSnapshot
from shardkv_node.engine.files.cleanup import InlineTasks, Step
from shardkv_node.engine.files.vfs import ReadableFile
from shardkv_node.engine.log.syncer import InlineSyncer
from tests.cases import effort, seeds
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.held_work import PausedRunner


class ReusedDescriptors(CrashVfs):
    """A file that is read after it was closed fails the test: its descriptor may belong to another file by then."""

    def open_read(self, path: str) -> ReadableFile:
        file = super().open_read(path)
        read, closed = file.pread, []

        def pread(offset: int, size: int) -> bytes:
            assert not closed, f"{path} was read after it was closed"
            return read(offset, size)

        file.pread, file.close = pread, lambda: closed.append(True)  # type: ignore[method-assign]
        return file


SHARED = ("reader", "tablet", "read_view", "memtable", "lookup", "row_cache", "block_cache", "open_files")
"""Modules whose objects several threads use. What others do in between makes no difference to the rest."""


@cache
def is_shared(file: str) -> bool:
    return Path(file).stem in SHARED


class Interruption:
    """Calls `act` in the middle of a call, after `steps` lines or bytecodes of the engine. It stands for other threads
    that run while this one does not. A step inside a lock does not count: no other thread could run `act` there."""

    def __init__(self, steps: int, act: Callable[[], None], is_locked: Callable[[], bool], *, bytecodes: bool) -> None:
        self.left = steps
        self._act = act
        self._is_locked = is_locked
        self._event = "opcode" if bytecodes else "line"

    def run[Value](self, call: Callable[[], Value]) -> Value:
        before = sys.gettrace()
        sys.settrace(self._enter)
        try:
            return call()
        finally:
            sys.settrace(before)

    def _enter(self, frame: FrameType, event: str, argument: object) -> Callable[..., Any] | None:
        if not is_shared(frame.f_code.co_filename):
            return None
        frame.f_trace_opcodes = self._event == "opcode"
        return self._step

    def _step(self, frame: FrameType, event: str, argument: object) -> Callable[..., Any]:
        if event == self._event and self.left >= 0 and not self._is_locked():
            self.left -= 1
            if self.left < 0:
                self._act()
        return self._step


class PausedTasks:
    """Keeps background tasks until `run_all`."""

    def __init__(self) -> None:
        self._waiting: list[Step] = []

    def submit(self, step: Step) -> None:
        self._waiting.append(step)

    def run_all(self) -> None:
        while self._waiting:
            InlineTasks().submit(self._waiting.pop(0))

    def close(self) -> None:
        pass


class World:
    """An engine whose flushes and compactions finish when the test says so, and the values of one key over time.

    `twins`: a second key is always written together with it.
    """

    def __init__(self, *, twins: bool) -> None:
        self.twins = twins
        # Each flush starts a segment of the log and allocates a quarter of this size for it.
        options = {"memtable_bytes_max": 1 << 20, "disk_reserve_bytes": 0}
        self.engine = Engine.open("/data/store", vfs=ReusedDescriptors(), workers=0, **options)
        self.engine.put(b"other", b"v")
        self.engine.flush()
        self.store = self.engine._store
        self.runner = PausedRunner(self.store.catalog._vfs)  # type: ignore[arg-type]
        self.store.jobs.runner = self.runner
        self.store.log._syncer.close()  # or its thread would outlive the engine
        self.store.log._syncer = InlineSyncer()
        self.tasks = PausedTasks()
        self.store.freezer._background = self.store._releaser._background = self.tasks
        self.snapshots: list[EngineSnapshot] = []
        self.key = b""
        self.history: list[bytes | None] = []
        self.turn = 0

    def begin(self, before: str) -> None:
        """Start with a new key, and take it through these steps."""
        self.turn += 1
        self.key, self.history = b"%06d" % self.turn, [None]
        self.run(before)

    def run(self, steps: str) -> None:
        for step in steps.split():
            getattr(self, step)()

    def is_locked(self) -> bool:
        """Whether the reader has a lock."""
        locks = (self.engine._mutex, self.store.catalog.cache.lock)
        return any(lock._is_owned() for lock in locks)  # type: ignore[attr-defined]

    def put(self) -> None:
        value = b"%06d.%d" % (self.turn, len(self.history))
        self.history.append(value)
        if self.twins:
            self.engine.put_many(dict.fromkeys(self.keys, value))
        else:
            self.engine.put(self.key, value)

    def delete(self) -> None:
        self.history.append(None)
        if self.twins:
            self.engine.delete_many(self.keys)
        else:
            self.engine.delete(self.key)

    @property
    def keys(self) -> list[bytes]:
        return [self.key, self.key + b"'"]

    def read(self) -> bytes | None:
        """Return the value of the key, and check that its twin has the same one."""
        if not self.twins:
            return self.engine.get(self.key)
        first, second = self.engine.get_many(self.keys).values()
        assert first == second, f"one key has {first!r}, the other one {second!r}"
        return first

    def freeze(self) -> None:
        with self.engine._mutex, self.engine._gate:
            self.store.freezer.flush()

    def install(self) -> None:
        with self.engine._mutex:
            self.runner.run_all()

    def tidy(self) -> None:
        """Run the background tasks, which empty memtables that are not needed any more."""
        self.tasks.run_all()

    def snapshot(self) -> None:
        """Take a snapshot, which keeps the current memtables, and close the one before."""
        self.snapshots.append(self.engine.snapshot())
        if len(self.snapshots) > 1:
            self.snapshots.pop(0).close()

    def flush(self) -> None:
        self.freeze()
        self.install()

    def compact(self) -> None:
        self.flush()
        with self.engine._mutex:
            self.store.request_compaction()
            self.runner.run_all()

    def get(self) -> None:
        """Read the key, which may cache it."""
        assert self.read() == self.history[-1]


STEPS = ("put", "put", "delete", "get", "get", "freeze", "install", "flush", "compact", "tidy", "tidy", "snapshot")
HISTORIES = [
    ("put flush", "put flush"),
    ("put flush get", "delete flush"),
    ("put flush put", "flush compact tidy"),
    ("put flush put freeze", "install tidy"),
    ("put snapshot freeze put freeze", "install tidy"),
    ("put flush", "freeze put"),
]
"""What happened to a key before a get, and what happens during it."""


def test_a_get_finds_the_last_value_or_a_newer_one_whatever_happens_at_any_step() -> None:
    interrupt_each_step(1, bytecodes=False, others=0, twins=False)


@pytest.mark.parametrize("seed", seeds(0, long=1, first=1))
@pytest.mark.parametrize("twins", [False, True], ids=["get", "get_many"])
@pytest.mark.parametrize(("bytecodes", "others"), [(False, 20), (True, 3)])
def test_random_histories_at_any_step_of_a_get(bytecodes: bool, others: int, twins: bool, seed: int) -> None:
    interrupt_each_step(seed, bytecodes=bytecodes, others=others, twins=twins)


def interrupt_each_step(seed: int, *, bytecodes: bool, others: int, twins: bool) -> None:
    """Interrupts a get at each of its steps, with `HISTORIES` and as many `others` by chance."""
    rng, world, interrupted, at = random.Random(seed), World(twins=twins), True, 0
    while interrupted:
        interrupted = False
        chosen = [(rng.choices(STEPS, k=5), rng.choices(STEPS, k=rng.randrange(1, 7))) for _ in range(others)]
        for before, meanwhile in [*HISTORIES, *((" ".join(one), " ".join(other)) for one, other in chosen)]:
            if world.turn == 40:
                world.engine.close()
                world = World(twins=twins)
            world.begin(before)
            started = len(world.history) - 1
            interruption = Interruption(at, partial(world.run, meanwhile), world.is_locked, bytecodes=bytecodes)
            found = interruption.run(world.read)
            context = f"at step {at}: {before}, during the get {meanwhile}"
            assert found in world.history[started:], f"{context}: {world.history}"
            assert world.read() == world.history[-1], f"{context}: {world.history}"
            world.run(rng.choice(STEPS))
            assert world.read() == world.history[-1], f"{context}: {world.history}"
            interrupted = interrupted or interruption.left < 0
        at += 1
    assert at > 30
    world.engine.close()


READERS, WRITERS = 12, 4


@pytest.mark.long
@pytest.mark.search
@pytest.mark.parametrize("seconds", [effort(proof=5, search=30)])
def test_threads_that_read_never_go_back_in_time(tmp_path: Path, seconds: float) -> None:
    """Each writer counts its keys up, in turn. A small memtable and few descriptors keep flushes, compactions and the
    opening of files busy. Ends with a close in the middle of the reads."""
    options = {"memtable_bytes_max": 60_000, "block_cache_bytes": 100_000, "table_bytes_max": 20_000}
    engine = Engine.open(tmp_path, durability="os", open_files_max=8, l0_compaction_trigger=2, **options)
    keys = [b"%02d-%03d" % (writer, number) for writer in range(WRITERS) for number in range(150)]
    written = dict.fromkeys(keys, 0)
    """By key: the last number whose put returned."""
    failures: list[str] = []
    stopped = threading.Event()

    def write(writer: int) -> None:
        own, number = [key for key in keys if key.startswith(b"%02d" % writer)], 0
        while not stopped.is_set():
            number += 1
            for key in own:
                engine.put(key, b"%d" % number + b"." * (number % 100))
                written[key] = number

    def read(seed: int) -> None:
        rng = random.Random(seed)
        seen = dict.fromkeys(keys, 0)
        while True:
            key = rng.choice(keys)
            least = max(seen[key], written[key])
            try:
                value = engine.get(key)
            except StoreClosed:
                return
            seen[key] = int((value or b"0").rstrip(b"."))
            if seen[key] < least:
                failures.append(f"{key!r}: {seen[key]} after {least}")

    def guarded(work: Callable[[int], None], argument: int) -> None:
        try:
            work(argument)
        except BaseException as error:  # noqa: BLE001
            failures.append(repr(error))

    writers = [threading.Thread(target=guarded, args=(write, number)) for number in range(WRITERS)]
    readers = [threading.Thread(target=guarded, args=(read, number)) for number in range(READERS)]
    for thread in (*writers, *readers):
        thread.start()
    deadline = time.monotonic() + seconds
    while (time.monotonic() < deadline or not engine.stats()["compactions"]) and not failures:
        stopped.wait(0.1)
    stopped.set()
    for thread in writers:
        thread.join(60)
    engine.close()
    for thread in readers:
        thread.join(60)
        assert not thread.is_alive()
    assert not failures, failures[:3]
