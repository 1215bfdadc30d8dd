"""The programs that use the cluster. They record every call in the history."""

import asyncio
import traceback
from contextlib import suppress
from itertools import count

from shardkv import AsyncClient, Client, errors
from tests.simulation.checks.copies import MARK
from tests.simulation.checks.history import Action
from tests.simulation.world import scheduler, seams
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.faults import COMMIT_STEPS, REPLICATION_STEPS
from tests.simulation.world.scheduler import rng
from tests.worlds.linearizability import UNKNOWN

REGISTERS = [b"0-value", b"f-value", b"m-value", b"x-value"]
COUNTERS = [b"5-count", b"k-count", b"t-count"]
LOCKS = [b"3-lock", b"r-lock"]
LETTERS = "05afkmtx"
"""With which marks start."""
OTHER = "other"
"""The keyspace that is created, dropped and restored beside `default`."""
REFUSALS = (errors.UnavailableError, errors.DeadlineExceeded, errors.ConditionFailed, errors.UnknownKeyspace)
"""The errors that a program has to expect, besides OutcomeUnknown. Nothing was written."""
FAILURES = (*REFUSALS, errors.OutcomeUnknown, errors.DiskFull)
TRANSACTION_FAILURES = (*FAILURES, errors.TransactionConflict, errors.SnapshotLost)
VALUE_BYTES = 12
"""The part of a value that identifies it."""


class Clients:
    """Three programs. They hurry for a moment after each failpoint of a change, which is about to take effect."""

    def __init__(self, cluster, *, calls_s=3.0, timeout_s=4.0):
        self.quiet, self.busy = False, 0
        self.scan_rarity = 1
        """Raise it if there are many keys: a scan reads all."""
        self.takes_locks = True
        self.failures = []
        """When a call failed, and why."""
        self._cluster, self._history = cluster, cluster.history
        self._calls_s, self._timeout_s = calls_s, timeout_s
        self._values, self._marks = count(), []
        self._hurried_calls, self._hurry = 0, asyncio.Event()
        self._sleepers = {}
        seams.on_failpoint.append(lambda step: step in COMMIT_STEPS or step in REPLICATION_STEPS or self.hurry())
        for number in range(3):
            loop = scheduler.Loop(f"client-{number + 1}")
            loop.create_task(self._run(loop, direct=number > 0))

    def hurry(self, calls=6):
        self._hurried_calls = max(self._hurried_calls, calls)
        for sleeper in self._sleepers.values():
            if not sleeper.done():
                sleeper.set_result(None)

    def stop(self):
        """Let the calls in flight end, and start no more. Returns whether they did."""
        self.quiet = True
        return scheduler.run(30, lambda: not self.busy)

    def slow_down(self, share=1.0):
        self._calls_s = min(self._calls_s, 2.0 * share)

    async def _run(self, loop, *, direct):
        clients = {
            name: AsyncClient(ROUTERS, keyspace=name, timeout=self._timeout_s, direct=direct)
            for name in ("default", OTHER)
        }
        while True:
            if self._hurried_calls > 0 and not self.quiet:
                self._hurried_calls -= 1
            else:
                self._sleepers[loop.name] = loop.create_future()
                await asyncio.wait([self._sleepers[loop.name]], timeout=rng.expovariate(self._calls_s))
            if self.quiet:
                continue
            keyspace = OTHER if OTHER in self._cluster.topology.keyspace_documents and rng.random() < 0.4 else "default"
            call = self.call_once(clients[keyspace], keyspace)
            await self.attempt(call, what="a plain call", keyspace=keyspace, expected=FAILURES)

    async def call_once(self, db, keyspace):
        calls = [self._get, self._get, self._put, self._swap, self._delete, self._incr, self._incr]
        calls += [self._lock] * self.takes_locks
        calls = [*calls, self._mark, self._mark] * self.scan_rarity
        await rng.choice([*calls, self._scan])(db, keyspace)

    async def attempt(
        self,
        call,
        *,
        what="a call",
        keyspace="default",
        expected=TRANSACTION_FAILURES,
        is_explained=lambda error: False,
        since=None,
        is_alone=False,
    ):
        """Await a call, and note its failure. On a calm cluster, that is a finding.

        `is_explained`: gets an error that is not `expected`, and returns whether an injected fault causes it.
        `since`: from when the cluster must have been calm, if that is before the call. `is_alone`: see `Progress`.
        """
        called_at, progress = scheduler.peek(), self._cluster.progress
        started_at = since or called_at
        self.busy += 1
        try:
            await call
        except Exception as error:  # noqa: BLE001
            if not (
                isinstance(error, expected)
                or is_explained(error)
                or self._cluster.is_io_error(error, since=started_at)
                or progress.excuses_refusal(error, called_at)
            ):
                scheduler.found(f"An unexpected error reached a client: {''.join(traceback.format_exception(error))}")
            elif type(error) is not errors.ConditionFailed:
                progress.on_failure(what, started_at, error, keyspace)
            if not isinstance(error, errors.ConditionFailed):
                self.failures.append((scheduler.peek(), error))
        else:
            if keyspace == "default":
                progress.on_success(what, started_at, is_alone=is_alone)
        finally:
            self.busy -= 1

    async def _write(self, key, action, call):
        started_at, who = scheduler.peek(), scheduler.current().name
        try:
            result = await call
        except errors.OutcomeUnknown:
            self._history.add(key, action, UNKNOWN, started_at, who)
            raise
        self._history.add(key, action, result if action.verb == "incr" else None, started_at, who)
        if action.value is not None:
            self._history.add_number(action.place, key, result, started_at)

    def _saw(self, keyspace, key, value, started_at):
        value = None if value is None else int(value) if key in COUNTERS else value[:VALUE_BYTES]
        self._history.add(key, Action("get", keyspace), value, started_at, getattr(scheduler.current(), "name", ""))

    def _new_value(self):
        return b"%0*d" % (VALUE_BYTES, next(self._values))

    def _new_mark(self, letter):
        self._marks.append(letter.encode() + MARK + self._new_value())
        return self._marks[-1]

    async def _get(self, db, keyspace):
        started_at, keys = scheduler.peek(), rng.sample(REGISTERS + COUNTERS + self._marks[-2:], rng.choice([1, 3]))
        values = await db.get_many(keys) if len(keys) > 1 else {keys[0]: await db.get(keys[0])}
        for key in keys:
            self._saw(keyspace, key, values.get(key), started_at)

    async def _scan(self, db, keyspace):
        started_at = scheduler.peek()
        self._saw_all(keyspace, [row async for row in db.scan()], started_at, self._marks[-5:])

    def _saw_all(self, keyspace, rows, started_at, marks):
        values = dict(rows)
        if [key for key, _ in rows] != sorted(values):
            scheduler.found(f"A scan of {keyspace} repeats keys, or is out of order.")
        for key in REGISTERS + COUNTERS + marks:
            self._saw(keyspace, key, values.get(key), started_at)

    async def _put(self, db, keyspace):
        key, value = rng.choice(REGISTERS), self._new_value()
        padding = rng.randbytes(rng.choice([0, 0, 20_000]))
        await self._write(key, Action("put", keyspace, value), db.put(key, value + padding))

    async def _swap(self, db, keyspace):
        key, value, started_at = rng.choice(REGISTERS), self._new_value(), scheduler.peek()
        old, version = await db.get(key, with_version=True) or (None, 0)
        self._saw(keyspace, key, old, started_at)
        action = Action("swap", keyspace, value, old and old[:VALUE_BYTES])
        await self._write(key, action, db.put(key, value, if_version=version))

    async def _delete(self, db, keyspace):
        key = rng.choice(REGISTERS)
        await self._write(key, Action("put", keyspace), db.delete(key))

    async def _incr(self, db, keyspace):
        key = rng.choice(COUNTERS)
        await self._write(key, Action("incr", keyspace), db.incr(key))

    async def _mark(self, db, keyspace):
        key, value = self._new_mark(rng.choice(LETTERS)), self._new_value()
        await self._write(key, Action("put", keyspace, value), db.put(key, value))
        self._cluster.copies.acknowledged.add(key)

    async def _lock(self, db, keyspace):
        key, started_at = rng.choice(LOCKS), scheduler.peek()
        with suppress(errors.LockHeld):
            async with db.lock(key, ttl=2, wait=0) as lock:
                self._history.add_number(keyspace, key, lock.fence, started_at)

    def read_everything(self, keyspace):
        """Read each key, with a new client."""
        with Client(ROUTERS, keyspace=keyspace, timeout=10) as db:
            started_at = scheduler.peek()
            self._saw_all(keyspace, list(db.scan()), started_at, self._marks)

    def saw_copy(self, place, rows):
        """Record all rows of a copy."""
        self._saw_all(place, rows, scheduler.peek(), self._marks)

    def write_everything(self, keyspace):
        """Write each register and some new marks, with a new client."""
        with Client(ROUTERS, keyspace=keyspace, timeout=10) as db:
            for key in [*REGISTERS, *map(self._new_mark, LETTERS[::2])]:
                value, started_at = self._new_value(), scheduler.peek()
                self._history.add_number(keyspace, key, db.put(key, value), started_at)
                self._history.add(key, Action("put", keyspace, value), None, started_at)
                self._cluster.copies.acknowledged |= {key} - {*REGISTERS}
