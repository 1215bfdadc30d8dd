"""`Chain`: the history of one shard on this node, from its applied position to the end of the log.

Invariants: each pending batch follows the one before it; a committed batch is never superseded.
"""

from collections import deque
from collections.abc import Iterable

import msgspec

from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.replication.log.records import NO_ROWS, Group, Link, Position, TabletPosition

EPOCHS_KEPT = 16
"""A replica that has missed more epochs than this needs a snapshot."""


class LoggedGroup(msgspec.Struct, eq=False, gc=False):
    """A group in this node's log."""

    record: Group
    serial: int
    """The group's number among the records since the node started. It is durable once that many are synced."""
    rows: list[RowsEntry] | None = None
    """The decoded rows, if this node sequenced them and keeps them in memory."""


class Batch(msgspec.Struct, eq=False, gc=False):
    position: Position
    link: Link
    group: LoggedGroup

    @property
    def is_first(self) -> bool:
        """Whether it is the empty first batch of its epoch. A primary logs that before any replica has seen its log."""
        return self.link.previous.epoch != self.link.epoch and self.group.record.rows == NO_ROWS


class Chain:
    """The batches of one tablet. *Pending* ones are logged, but not applied to the engine yet."""

    __slots__ = (
        "applied",
        "applied_bytes",
        "committed",
        "end",
        "engine_min",
        "epoch_ends",
        "pending",
        "shard",
        "tablet",
    )

    def __init__(self, start: TabletPosition) -> None:
        self.shard, self.tablet = start.shard, start.tablet
        self.epoch_ends = dict(start.epoch_ends)
        """The last applied version of each recent epoch."""
        self.engine_min = start.engine_min
        """A version that the tablet has reached in the engine, unless the last batch had no rows for it."""
        self.applied = self.end = Position(*max(start.epoch_ends.items()))
        self.pending: deque[Batch] = deque()
        self.committed = 0
        """How many of the pending batches are known to be committed."""
        self.applied_bytes = 0
        """The size of the batches that were applied while `Storage.counts_bytes` was set."""

    @property
    def commit(self) -> int:
        """The commit index: the version of the last batch that is known to be committed."""
        return (self.pending[self.committed - 1].position if self.committed else self.applied).version

    @property
    def data_end(self) -> Position:
        """The end without pending first batches: the last position that may have committed (P23)."""
        later = (batch.position for batch in reversed(self.pending) if not batch.is_first)
        return next(later, self.applied)

    def checkpoint(self, last_version: int = 0) -> TabletPosition:
        """`last_version`: of the tablet. A restart may lower it within its group, so it is not stored itself."""
        engine_min = self.engine_min if self.engine_min <= last_version else 0
        return TabletPosition(self.shard, self.tablet, dict(self.epoch_ends), engine_min)

    def count_through(self, position: Position) -> int | None:
        """Return the number of pending batches up to a position. None: it is neither pending nor the applied one."""
        count = len(self.pending)
        if position == self.end:
            return count
        for batch in reversed(self.pending):
            if batch.position.version <= position.version:
                return count if batch.position == position else None
            count -= 1
        return 0 if position == self.applied else None

    def has_applied(self, position: Position) -> bool:
        """Return whether the batch at this position was applied, as opposed to pending, superseded or forgotten."""
        return position.version <= self.epoch_ends.get(position.epoch, -1)

    def append(self, link: Link, group: LoggedGroup) -> None:
        """Add a batch. It supersedes those after its previous position, which must be in the chain."""
        if link.previous != self.end:
            kept = self.count_through(link.previous)
            assert kept is not None and kept >= self.committed, "a batch would supersede a committed one"
            while len(self.pending) > kept:
                self.pending.pop()
        self.end = Position(link.epoch, group.record.version)
        self.pending.append(Batch(self.end, link, group))

    def commit_through(self, version: int) -> list[Batch]:
        """Mark the batches up to a version as committed, and return those that were not before."""
        pending, found = self.pending, []
        while self.committed < len(pending) and pending[self.committed].position.version <= version:
            found.append(pending[self.committed])
            self.committed += 1
        return found

    def note_applied(self) -> None:
        """Record that the first pending batch, a committed one, is in the engine."""
        self.applied = position = self.pending.popleft().position
        self.committed -= 1
        self.epoch_ends[position.epoch] = position.version
        if len(self.epoch_ends) > EPOCHS_KEPT:
            del self.epoch_ends[min(self.epoch_ends)]

    def check_invariants(self) -> None:
        """Assert that the pending batches lead from the applied position to the end, without a gap (P5)."""
        position = self.applied
        for batch in self.pending:
            assert batch.link.previous == position, f"the log of shard {self.shard} has a gap"
            assert batch.position.version > position.version, f"the versions of shard {self.shard} go back"
            assert batch.position.epoch >= position.epoch, f"the epochs of shard {self.shard} go back"
            position = batch.position
        assert position == self.end, f"the log of shard {self.shard} has a wrong end"
        assert 0 <= self.committed <= len(self.pending), f"shard {self.shard} has committed more than it has"


def by_group(batches: Iterable[Batch]) -> list[tuple[LoggedGroup, list[Link]]]:
    """Return the groups of these batches in the order of the log, each with the links of its batches."""
    links: dict[LoggedGroup, list[Link]] = {}
    for batch in batches:
        links.setdefault(batch.group, []).append(batch.link)
    return sorted(links.items(), key=lambda item: item[0].serial)
