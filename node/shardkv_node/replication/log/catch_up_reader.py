"""`StreamReader`: reads the committed batches of some shards from the retained segments, in one pass for all of them.

Invariant: for each shard it returns every applied batch after its cursor once, whole and in order. If it cannot, it
names the shard as too old; nothing is skipped silently.
"""

import logging
from bisect import bisect_left
from collections.abc import Mapping
from contextlib import closing

from shardkv.errors import StorageError
from shardkv_node.engine.log.format import HEADER_BYTES
from shardkv_node.replication.log.chain import Chain
from shardkv_node.replication.log.records import Checkpoint, Group, Link, Position
from shardkv_node.replication.log.recovery import open_segment
from shardkv_node.replication.log.segments import Segments

log = logging.getLogger(__name__)

GROUPS_PER_READ = 256
RECORDS_PER_READ = 4096
"""Limits on what one call returns and examines, so that neither side blocks its loop for more than milliseconds."""


class StreamReader:
    """A pass over the log. `cursors`: the position after which to read each chain, below its applied one."""

    def __init__(self, segments: Segments, cursors: Mapping[Chain, Position]) -> None:
        self._segments = segments
        self._chains = {chain.shard: chain for chain in cursors}
        self.cursors = {chain: cursor for chain, cursor in cursors.items() if chain.has_applied(cursor)}
        """The chains that are still being read. One leaves when it reaches its applied position, or is too old."""
        self.too_old = cursors.keys() - self.cursors.keys()
        self._number = 0
        """The segment to continue in; 0: not determined yet."""
        self._offset = HEADER_BYTES
        self._found_in = 0
        """The last segment that had a batch for a cursor."""

    def read(self, bytes_max: int) -> list[Group]:
        """Return the next batches, from about `bytes_max` of the log. There may be none in that part."""
        found: list[Group] = []
        try:
            self._number = self._number or self._first_segment()
            if self.cursors:
                self._read_segment(found, bytes_max)
        except StorageError as error:  # deleted in the meantime, or damaged
            log.warning("replication_log_unreadable reason=%r", error.message)
            self._give_up(list(self.cursors))
        return found

    def _give_up(self, chains: list[Chain]) -> None:
        self.too_old.update(chains)
        for chain in chains:
            del self.cursors[chain]

    def _first_segment(self) -> int:
        """The newest segment that starts at or before all cursors, except those that are older than any."""
        numbers = [*self._segments.closed, self._segments.number]
        if not self._earlier_than(numbers[-1]):
            return numbers[-1]
        # A long log has thousands of segments, and each look at one reads the disk.
        while not (usable := bisect_left(numbers, True, key=lambda number: bool(self._earlier_than(number)))):  # noqa: FBT003
            self._give_up(self._earlier_than(numbers[0]))
        return numbers[usable - 1]

    def _earlier_than(self, number: int) -> list[Chain]:
        """Return the chains whose cursors are before the start of a segment."""
        starts = self._versions_at_start(number)
        return [chain for chain, cursor in self.cursors.items() if cursor.version < starts.get(chain.tablet, 0)]

    def _versions_at_start(self, number: int) -> dict[int, int]:
        with closing(open_segment(self._segments.vfs, self._segments.directory, number)) as reader:
            first = next(map(reader.decode, reader.groups()), [])
        starts = [start for record in first if isinstance(record, Checkpoint) for start in record.tablets]
        return {start.tablet: max(start.epoch_ends.values()) for start in starts}

    def _read_segment(self, found: list[Group], bytes_max: int) -> None:
        segments, current = self._segments, self._segments.current
        end = current.offset if current is not None and current.number == self._number else None
        stop = self._offset + bytes_max
        with closing(open_segment(segments.vfs, segments.directory, self._number, end)) as reader:
            reader.valid_end = self._offset
            for count, logged in enumerate(reader.groups()):
                self._offset = logged.end
                for record in reader.decode(logged):
                    if isinstance(record, Group) and (links := self._next_links(record)):
                        found.append(record.part(links))
                        self._found_in = self._number
                if not self.cursors or logged.end >= stop or len(found) >= GROUPS_PER_READ or count >= RECORDS_PER_READ:
                    return
        if end is None:
            # Other shards may have filled thousands of segments before the next batch.
            skip_to = 0 if self._found_in == self._number else self._first_segment()
            self._number, self._offset = max(self._number + 1, skip_to), HEADER_BYTES
        else:
            self._give_up(list(self.cursors))  # they are from before a snapshot

    def _next_links(self, group: Group) -> list[Link]:
        """Advance the cursors that this group continues, and return their links."""
        links = []
        for link in group.links:
            chain = self._chains.get(link.shard)
            if chain is not None and self.cursors.get(chain) == link.previous:
                position = Position(link.epoch, group.version)
                if chain.has_applied(position):
                    links.append(link)
                    self.cursors[chain] = position
                    if position == chain.applied:
                        del self.cursors[chain]
        return links
