"""The callers that run beside the steps of the benchmark `gigabytes`.

Each is a process, so that its times do not include waits for the driver's interpreter.
"""

import multiprocessing
import random
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from shardkv import Client, ShardKVError
from tests.bench.gigabytes_rows import WrongAnswer, check, random_keys

TIMEOUT_S = 120
PAUSE_S = 0.05
"""Between the calls of the reader and the writer. It keeps their share of the servers' CPU time small."""
WRITER_KEYS = 1000
BATCH_KEYS = 1000

FORK = multiprocessing.get_context("fork")


class CallLog:
    """The longest call, and the number of failed ones, since the last `take`. Forked processes share it."""

    def __init__(self) -> None:
        self._figures = FORK.Array("d", 2)

    def timed[Result](self, call: Callable[..., Result], *arguments: object) -> Result:
        started = time.perf_counter()
        has_failed = False
        try:
            return call(*arguments)
        except ShardKVError as error:
            has_failed = True
            print(f"{time.strftime('%X')} {call.__name__} failed: {error!r}", file=sys.stderr, flush=True)
            raise
        finally:
            self.add(time.perf_counter() - started, has_failed=has_failed)

    def add(self, seconds: float, *, has_failed: bool = False) -> None:
        with self._figures.get_lock():
            self._figures[0] = max(self._figures[0], seconds)
            self._figures[1] += has_failed

    def take(self) -> tuple[float, int]:
        with self._figures.get_lock():
            longest_s, failures = self._figures[:]
            self._figures[:] = [0, 0]
        return longest_s, int(failures)


class BenchCaller:
    """Repeats `act` in a process of its own."""

    pause_s = PAUSE_S

    def __init__(self, address: str, loaded_rows: Callable[[], int]) -> None:
        self.calls = CallLog()
        self._address = address
        self._loaded_rows = loaded_rows
        self._rounds = FORK.Value("q", 0)
        self._stop = FORK.Event()
        self._process = FORK.Process(target=self._run, daemon=True)

    def act(self, db: Client) -> None:
        raise NotImplementedError

    def finish(self, db: Client) -> None:
        """Make the last checks."""

    @property
    def rounds(self) -> int:
        """How often `act` has succeeded."""
        return int(self._rounds.value)

    def require_no_error(self) -> None:
        if self._process.exitcode:
            raise WrongAnswer(f"The {type(self).__name__} has ended with the error above.")

    @contextmanager
    def running(self) -> Iterator[None]:
        self._process.start()
        try:
            yield
            self._stop.set()
            self._process.join()
            self.require_no_error()
        finally:
            self._process.kill()
            self._process.join()

    def _run(self) -> None:
        with Client(self._address, timeout=TIMEOUT_S) as db:
            while not self._stop.wait(self.pause_s):
                try:
                    self.act(db)
                except ShardKVError:  # the log has counted it
                    continue
                self._rounds.value += 1
            self.finish(db)


class CheckingReader(BenchCaller):
    """Gets one of the rows whose load was acknowledged."""

    def act(self, db: Client) -> None:
        if rows := self._loaded_rows():
            keys = random_keys(rows, 1)
            check(keys, [self.calls.timed(db.get, keys[0])])


class BatchReader(BenchCaller):
    pause_s = 0

    def act(self, db: Client) -> None:
        keys = random_keys(self._loaded_rows(), BATCH_KEYS)
        check(keys, list(self.calls.timed(db.get_many, keys).values()))


class CheckingWriter(BenchCaller):
    """Overwrites keys of its own, which are shorter than those of the load. It first checks their last write."""

    def __init__(self, address: str, loaded_rows: Callable[[], int]) -> None:
        super().__init__(address, loaded_rows)
        self._possible: dict[bytes, list[bytes | None]] = {b"w%d" % number: [None] for number in range(WRITER_KEYS)}
        """The last acknowledged value of each key, and those of later puts that have failed."""
        self._keys = list(self._possible)

    def act(self, db: Client) -> None:
        key = random.choice(self._keys)
        self._check(key, self.calls.timed(db.get, key))
        value = random.randbytes(16)
        self._possible[key].append(value)
        self.calls.timed(db.put, key, value)
        self._possible[key] = [value]

    def finish(self, db: Client) -> None:
        for key, value in db.get_many(self._keys).items():
            self._check(key, value)

    def _check(self, key: bytes, value: bytes | None) -> None:
        if value not in self._possible[key]:
            raise WrongAnswer(f"The key {key!r} has the value {value!r}, and none of {self._possible[key]}.")
