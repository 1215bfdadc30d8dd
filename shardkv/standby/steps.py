"""`ApplierStep`: the changes that take a keyspace from one restore point to a later one (Y3).

Invariant: a step can be repeated from its start, also with a later goal, whatever part of it was applied.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterator
from itertools import chain, compress, repeat
from operator import itemgetter, le, not_

from shardkv.backup.location.changes_format import Change, Stored, StoredDrop, Versions
from shardkv.backup.location.format import BackupDamage
from shardkv.limits import MIB
from shardkv.standby.expiry import span_of
from shardkv.standby.positions import KeyspacePosition
from shardkv.standby.source import StandbySource, stored_as
from shardkv.standby.writer import SoleWriter
from shardkv.topology.tokens import TOKENS_OF

STEP_BYTES = 16 * MIB
"""A step ends at the first restore point beyond this size, so that snapshots and other keyspaces get their turn."""
OBJECT_COST_BYTES = STEP_BYTES // 1000
WRITE_ROWS = 5000
WRITE_BYTES = 8 * MIB

_version_of, _key_of, _expiry_of, _value_of = map(itemgetter, range(4))


class ApplierStep:
    """A step reads its objects first, so a lost location rarely leaves half a moment. Raises BackupDamage for a gap.

    `ahead`: the result of the step that has reached the position, if it is known.
    """

    def __init__(
        self, source: StandbySource, keyspace: str, position: KeyspacePosition, end: Stored, ahead: list[Change] | None
    ) -> None:
        self._source = source
        self._keyspace = keyspace
        self._start = start = stored_as(position.point)
        self._objects: list[Stored] = []
        self.size = 0
        self.expiries = 0, 0
        """The first and the last one that it has written, as `span_of` returns them."""
        least = stored_as(position.goal).number if position.goal else start.number + 1
        if end.number < least:
            raise BackupDamage(f"The changes in {source.where} end before those that this standby has.")
        for stored in source.chain(source.within_reach(end, least), start.number + 1):
            self._objects.append(stored)
            self.size += stored.size + OBJECT_COST_BYTES
            if stored.taken_ms and stored.number >= least and self.size >= STEP_BYTES:
                break
        self.goal = self._objects[-1]
        source.fetch(self._objects, start.name)
        self._drops = [drop for each in self._objects if each.taken_ms for drop in source.point(each.name).drops]
        self._ahead = [] if self._drops else ahead or []
        if ahead is None or self._drops:
            first = min([source.point(start.name).first, *(drop.first for drop in self._drops)])
            earlier = source.chain(start, first)
            source.fetch(earlier, None)
            self._objects[:0] = earlier

    def apply(self, writer: SoleWriter) -> list[Change] | None:
        """Return the changes beyond the goal that its objects have. None: they may be too many to keep."""
        for drop in self._drops:
            writer.drop_range(self._keyspace, drop.start, drop.stop)
        point = self._source.point(self.goal.name)
        ahead: list[Change] | None = [] if point.first == self.goal.number else None
        due: dict[bytes, Change] = {}
        size = 0
        for changes in self._new_changes():
            are_due = _are_in(point.keyspaces[self._keyspace], changes)
            due.update(compress(zip(map(_key_of, changes), changes, strict=True), are_due))
            size += sum(map(len, filter(None, map(_value_of, changes))))
            if ahead is not None:
                ahead += compress(changes, map(not_, are_due))
            if len(due) >= WRITE_ROWS or (due and size >= WRITE_BYTES):
                self._write(writer, due.values())
                due, size = {}, 0
        if due:
            self._write(writer, due.values())
        return ahead

    def _write(self, writer: SoleWriter, changes: Collection[Change]) -> None:
        self.expiries = span_of(chain(self.expiries, map(_expiry_of, changes)))
        writer.write(self._keyspace, changes)

    def _new_changes(self) -> Iterator[list[Change]]:
        """The source's shards drop a range at different times. So later changes of it may have to be repeated."""
        yield self._ahead
        for stored, changes in self._source.frames(self._objects):
            if stored.number <= self._start.number:
                are_old = _are_in(self._source.point(self._start.name).keyspaces[self._keyspace], changes)
                pairs = zip(changes, are_old, strict=True)
                changes = [each for each, is_old in pairs if not is_old or _is_cleared(self._drops, _key_of(each))]
            for drop in self._drops:
                changes = [each for each in changes if not drop.covers(_key_of(each), _version_of(each))]
            yield changes


def _are_in(moment: Versions, changes: list[Change]) -> list[bool]:
    tokens = TOKENS_OF[moment.partition]([*map(_key_of, changes)])
    shards = map(bisect_right, repeat(moment.starts[1:]), tokens)
    return [*map(le, map(_version_of, changes), map(moment.last.__getitem__, shards), strict=False)]


def _is_cleared(drops: list[StoredDrop], key: bytes) -> bool:
    return any(drop.start <= key and (drop.stop is None or key < drop.stop) for drop in drops)
