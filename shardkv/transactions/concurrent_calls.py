"""Calls of one attempt that overlap act as if they ran one after another. This file has the whole rule.

The stored rows show one moment (reads.py), so calls can only disturb each other through the buffer of writes. Each call
therefore uses the buffer as it is at one moment between its start and its end:

    call                                       its moment                            through
    `put`, `get`, `incr`, `delete_range`, ...  its last step, after all its reads    `BufferView`
    `scan`, `scan_many`, `count`, a query      its start                             `FrozenView`
    a write of a table or queue that reads     its writes, which follow its reads    `GuardedView`, in a turn
    a table's `put_many`                       its end                               `StagedView`, in a turn

A call that is cancelled or fails before its moment has no effect. A scan holds nothing while the program has its rows.

A *step* is the work between two requests. Tasks switch only between steps. Each step holds the attempt's lock, so the
same is true of threads, and their requests still travel in parallel. Those who share a scan take turns to fetch a page.

The writes of layers take turns, since they also keep state outside the buffer. A thread's turn is the attempt's lock.
A task's turn cannot hold back a `tx.put`, which is not awaited. If that changes what the call has read, the call starts
again, with the rows that the attempt already has.
"""

from collections.abc import Mapping
from contextvars import ContextVar

from shardkv.errors import InvalidArgument
from shardkv.transactions.attempt import Attempt
from shardkv.transactions.backend import TransactionSteps
from shardkv.transactions.buffered_write import ABSENT, BufferedWrite, StoredRow, applied, combined
from shardkv.transactions.logs import second_home

Runs = Mapping[object, int]
"""For some loops of `db.transaction()`: the number of one run of its block, from 0."""

NO_RUNS: Runs = frozendict()
RUNS: ContextVar[Runs] = ContextVar("shardkv_block_runs", default=NO_RUNS)
"""The runs around the current code. A task keeps those in which it was started."""


def enter_block(loop: object, number: int) -> Runs:
    """Start a run of a block. Returns the runs around it, its own included, that repeat an earlier one."""
    runs = {**RUNS.get(), loop: number}
    RUNS.set(runs)
    return {each: run for each, run in runs.items() if run}


def leave_block(loop: object) -> None:
    """End a run of a block."""
    RUNS.set({each: run for each, run in RUNS.get().items() if each is not loop})


class BufferView:
    """The buffer as it is now. `repeats`: what `enter_block` has returned for this attempt."""

    def __init__(self, attempt: Attempt, repeats: Runs) -> None:
        self._attempt = attempt
        self.repeats = repeats
        self.writes: Mapping[bytes, BufferedWrite] = attempt.footprint.writes

    def get_many(self, keys: list[bytes], *, needs_values: bool = True) -> TransactionSteps[list[StoredRow]]:
        """Return the row of each key, with the writes of this view applied."""
        return self._attempt.get_many(keys, self.writes, needs_values=needs_values)

    def write(self, changes: Mapping[bytes, BufferedWrite]) -> None:
        """Buffer a change of each key."""
        self.refuse_leftover()
        self._attempt.write(changes)

    def write_one(self, key: bytes, change: BufferedWrite) -> None:
        """Buffer a change of one key."""
        if self.repeats:
            self.refuse_leftover()
        self._attempt.write_one(key, change)

    def write_home(self, key: bytes, change: BufferedWrite) -> None:
        """Buffer a change of the key whose shard is to decide the commit."""
        footprint = self._attempt.footprint
        if self._attempt.log is not None:
            raise second_home(self._attempt.log.prefix)
        if footprint.home is not None and footprint.home != key:
            raise InvalidArgument(
                f"A transaction has one home, and {footprint.home[:40]!r} is named already. The call had no effect.",
                hint="Pass home=True only for the busiest counter. Counters with the same {tag} share its home.",
            )
        self.write_one(key, change)
        footprint.home = key

    def refuse_leftover(self) -> None:
        """Raise InvalidArgument if an earlier run of the block has started the calling task.

        All runs of a block share its variables, so that task's `tx` now names this attempt, which does the same work
        again. A function needs no such check: each of its runs has its own `tx`.
        """
        for loop, run in self.repeats.items():
            if RUNS.get().get(loop, run) != run:
                raise InvalidArgument(
                    "This task was started by an earlier attempt of the transaction, and cannot change the current "
                    "one. The call had no effect.",
                    hint="Start a task that serves all attempts before the loop. Await or cancel any other task inside "
                    "the block, as asyncio.TaskGroup does. Or pass a function to db.transact.",
                )


class FrozenView(BufferView):
    """The buffer as it was when a call started. It is only for reads."""

    def __init__(self, attempt: Attempt, view: BufferView) -> None:
        super().__init__(attempt, view.repeats)
        self.writes = view.writes if isinstance(view, FrozenView) else attempt.writes_now()


class LocalConflict(Exception):
    """Another call has written a key that this call has read, so this call must start again."""


class GuardedView(BufferView):
    """The buffer for one run of a call that reads single keys, and then writes. Reads and writes raise `LocalConflict`.

    Requires that the call makes its writes in one step. An earlier write stays if the call starts again.
    """

    def __init__(self, attempt: Attempt, view: BufferView) -> None:
        super().__init__(attempt, view.repeats)
        self._seen: dict[bytes, BufferedWrite | None] = {}
        """What the buffer had for each key that the call has used."""
        self._write_count = attempt.write_count

    def get_many(self, keys: list[bytes], *, needs_values: bool = True) -> TransactionSteps[list[StoredRow]]:
        rows = yield from super().get_many(keys, needs_values=needs_values)
        self._require_unchanged()
        self._note(keys)
        return rows

    def write(self, changes: Mapping[bytes, BufferedWrite]) -> None:
        self._require_unchanged()
        super().write(changes)
        self._note([*changes])

    def write_one(self, key: bytes, change: BufferedWrite) -> None:
        self.write({key: change})

    def _note(self, keys: list[bytes]) -> None:
        self._seen.update(zip(keys, map(self.writes.get, keys), strict=True))
        self._write_count = self._attempt.write_count

    def _require_unchanged(self) -> None:
        if self._write_count == self._attempt.write_count:
            return  # as usual, no other call has written
        if any(self.writes.get(key) != seen for key, seen in self._seen.items()):
            raise LocalConflict


class StagedView(BufferView):
    """The buffer for a call that reads single keys, or fails, between its writes. Until `apply`, only it sees them."""

    def __init__(self, attempt: Attempt, view: BufferView) -> None:
        super().__init__(attempt, view.repeats)
        self._view = view
        self._staged: dict[bytes, BufferedWrite] = {}

    def get_many(self, keys: list[bytes], *, needs_values: bool = True) -> TransactionSteps[list[StoredRow]]:
        staged = self._staged
        if staged.keys().isdisjoint(keys):
            return (yield from self._view.get_many(keys, needs_values=needs_values))
        needed = [key for key in keys if key not in staged or staged[key].needs_row]
        rows = dict(zip(needed, (yield from self._view.get_many(needed, needs_values=needs_values)), strict=True))
        return [applied(key, rows.get(key, ABSENT), staged[key]) if key in staged else rows[key] for key in keys]

    def write(self, changes: Mapping[bytes, BufferedWrite]) -> None:
        self._staged |= {key: combined(key, self._staged.get(key), change) for key, change in changes.items()}

    def write_one(self, key: bytes, change: BufferedWrite) -> None:
        self.write({key: change})

    def apply(self) -> None:
        """Buffer all writes of the call, or none."""
        self._view.write(self._staged)
