"""`KeyCheck`: fails an import whose rows have replaced each other.

Invariant: without `last_wins`, an import succeeds only if all its keys were compared. Those that no log has are read
from the input again: the keys of a resumed import, and of a part with more than a worker may hold.
"""

import math
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import compress

from shardkv.base.units import counted
from shardkv.errors import InvalidArgument, StorageError
from shardkv.importing import repeated_keys
from shardkv.importing.loop import run_parts
from shardkv.importing.parts import InputPart, RowRules
from shardkv.importing.reader import ImportBatch
from shardkv.importing.repeated_keys import KeyLog, RepeatedKeys, Repeats
from shardkv.importing.sources import ImportInput
from shardkv.importing.tasks import ImportMeter, Note, TaskMap

LAST_WINS = "--last-wins (in Python: last_wins=True)"
ANY_WINS = "Workers store rows in no fixed order, so any of the rows of a key may stay."


@dataclass(frozen=True)
class KeyLogs:
    """Creates the log of each part. Without `keys`, it can be pickled."""

    space_bytes: float
    """For the logs of all parts together."""
    worker_bytes: float
    """For a log that a worker keeps in memory."""
    parts: int
    size: int
    keys: RepeatedKeys | None

    def __call__(self, part: InputPart) -> KeyLog:
        # Half of the space is divided evenly, because files differ in how well they are compressed.
        space = self.space_bytes * (1 / self.parts + (part.size + 1) / (self.size + self.parts)) / 2
        return self.keys.local_log(space, part.label) if self.keys else KeyLog(min(space, self.worker_bytes))


class KeyCheck:
    """The check of one run. `remaining`: the parts that it stores. Close it after use."""

    def __init__(
        self,
        found: ImportInput,
        remaining: list[InputPart],
        rules: RowRules,
        *,
        last_wins: bool,
        check_all: bool,
        is_resumed: bool,
    ) -> None:
        self._found = found
        self._rules = rules
        self._last_wins = last_wins
        self._checks_all = (check_all or not last_wins) and not found.has_unique_keys
        self._rereads_all = self._checks_all and is_resumed
        self._keys = keys = RepeatedKeys(check_all=self._checks_all)
        self._overflowed: list[tuple[InputPart, KeyLog]] = []
        self.new_log = KeyLogs(
            0 if found.has_unique_keys or self._rereads_all else keys.space_bytes,
            repeated_keys.SPACE_BYTES if found.can_resume else math.inf,  # a DataFrame is in memory anyway
            len(remaining),
            sum(part.size for part in remaining),
            keys if found.map is None else None,
        )

    def take(self, part: InputPart, log: KeyLog) -> None:
        """Add the log of a worker."""
        if self._checks_all and log.logged < log.rows:
            log.chunks = []
            self._overflowed.append((part, log))
        self._keys.take(log, part.label)

    def finish(self, imported: int, note: Note) -> Repeats:
        """Raises InvalidArgument for repeated keys, and StorageError if it cannot tell, unless `last_wins`."""
        if self._found.has_unique_keys:
            return Repeats(0, 0, [])
        self._complete_logs()
        in_order = self._found.map is None
        repeats = self._keys.report(in_order=in_order)
        if self._last_wins:
            for line in [*repeats.lines, *[ANY_WINS] * bool(repeats.count and not in_order)]:
                note(line)
        elif repeats.unchecked:
            raise StorageError(" ".join(repeats.lines), hint=f"To accept repeated keys instead, pass {LAST_WINS}.")
        elif repeats.count:
            table = self._rules.table
            way = "give each its own key" if table else "build the key from more columns, as in --key '{a}:{b}'"
            raise InvalidArgument(
                "\n".join([*repeats.lines, f"Stored only {imported - repeats.count:,} of {counted(imported, 'row')}."]),
                detail={"imported": imported, "repeated": repeats.count},
                hint=f"To keep every row, {way}. To accept the loss, pass {LAST_WINS}."
                + f" {ANY_WINS}" * (not in_order),
            )
        return repeats

    def _complete_logs(self) -> None:
        if self._rereads_all:
            self._keys.forget()
            self._overflowed.clear()
            self._reread(self._found.parts, self._found.map)
        if self._overflowed and not self._keys.ascend():
            self._keys.forget([log for _, log in self._overflowed])
            self._reread([part for part, _ in self._overflowed], None)

    def _reread(self, parts: list[InputPart], task_map: TaskMap | None) -> None:
        keys = self._keys if task_map is None else None
        read = partial(_log_keys, replace(self.new_log, space_bytes=math.inf, parts=len(parts), keys=keys))
        for part, log in run_parts([each.whole() for each in parts], self._rules, read, task_map, ImportMeter(None)):
            if task_map is not None:
                self.take(part, log)

    def close(self) -> None:
        self._keys.close()


def _log_keys(
    new_log: Callable[[InputPart], KeyLog], part: InputPart, batches: Iterator[ImportBatch], warn: Note
) -> KeyLog:
    """The `Destination` that stores nothing."""
    log = new_log(part)
    for batch in batches:
        now_ms = time.time() * 1000
        is_live = [not expiry or expiry > now_ms for expiry in batch.expiries] or [True] * len(batch.keys)
        log.add(list(compress(batch.keys, is_live)), list(compress(batch.lines, is_live)))
    log.flush()
    return log
