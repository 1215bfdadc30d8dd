"""`SpilledGroups`: keeps the large groups of other primaries out of the memory of a follower, until it applies them.

Letting primaries wait for room instead could deadlock: a group is applied only once all of its followers have it.
A primary does the same with a group of its own that is overdue.

Invariant: while the disk has room, the memory for large groups does not grow with the number of primaries.
"""

from contextlib import suppress
from copy import copy

from shardkv.base.sizing import followed_bytes
from shardkv.base.spill import SpillFile, SpillSpace
from shardkv.errors import InvalidArgument
from shardkv.limits import MIB
from shardkv_node.replication.core.messages import Replicate
from shardkv_node.replication.log.records import COPIED_ROWS_BYTES_MAX, Group, Record, hollow_of

KEPT_BYTES_MAX = MIB
"""A request up to this size is not worth a file."""


class SpilledGroups:
    """The spilled groups of a node with `memory_bytes`."""

    def __init__(self, space: SpillSpace, memory_bytes: int) -> None:
        self.memory_bytes = memory_bytes
        self._space = space
        self._recovered_bytes = 0

    def spill_for(self, size: int, primaries: int) -> SpillFile | None:
        """Return a spill for a request that starts to arrive, if it exceeds the share of its primary."""
        return None if self._fit(size, primaries) else self._space.create(size, may_use_reserve=True)

    def spill_if_large(self, group: Group, count: int) -> Group:
        """Return the group with its rows in a file, if `count` such groups exceed the memory for them."""
        if isinstance(group.rows, bytes) and not self._fit(len(group.rows), count):
            group = copy(group)
            self._spill(group)
        return group

    def _fit(self, size: int, count: int) -> bool:
        return size <= KEPT_BYTES_MAX or size * max(1, count) <= followed_bytes(self.memory_bytes)

    def decode(self, first: bytes, middle: SpillFile, last: bytes) -> Replicate:
        """Decode a request from its pieces. Raises InvalidArgument and StorageError."""
        hollow = hollow_of(first, middle)
        if hollow is not None and len(middle) > COPIED_ROWS_BYTES_MAX:  # as from `encode_around_rows`
            with suppress(InvalidArgument):  # the first piece ends in a value that only looks like that
                request = Replicate.decode(hollow + last)
                if len(request.groups) == 1 and not request.groups[0].rows:
                    request.groups[0].rows = middle
                    return request
        request = Replicate.decode(b"".join((first, bytes(middle), last)))
        for group in request.groups:
            self._spill(group)
        return request

    def keep_recovered(self, record: Record) -> Record:
        """Spill the rows of a record of the log, if those before it have used up the memory."""
        if isinstance(record, Group):
            self._recovered_bytes += len(record.rows)
            if self._recovered_bytes > followed_bytes(self.memory_bytes):
                self._spill(record)
        return record

    def _spill(self, group: Group) -> None:
        if len(group.rows) > COPIED_ROWS_BYTES_MAX:
            group.rows = self._space.store(bytes(group.rows), may_use_reserve=True) or group.rows
