"""`QueuedWrite`: a write on its way into a group, with all that decides when it gets there.

The store needs none of this, so it is no part of the write.
"""

from collections.abc import Hashable, Sequence

import msgspec

from shardkv_node.engine.writes.write_request import PlainWrites, Writes

Patience = tuple[float | None, bool]
"""`deadline` and `waits_briefly` of one row."""


class QueuedWrite(msgspec.Struct, eq=False):
    """One write, or a batch of plain ones."""

    write: Writes
    deadline: float | None = None
    """When its sender stops waiting, as a `loop.time()`. With `patience_of_rows`, the earliest such time."""
    bulk_caller: Hashable = None
    """The write's sender, if that sends much at once."""
    waits_briefly: bool = False
    """Whether other callers would wait with it, if it meets a claim."""
    is_claimed: bool = False
    """Whether a granted claim covers its keys, so that no other claim can be in its way."""
    lingers: bool = False
    """Whether no caller waits for it, so that it should share the group of another write."""
    patience_of_rows: Sequence[Patience] = ()
    """Only for plain writes from several frames."""
    size: int = 0
    """The write's approximate memory in bytes. The queue that holds it sets this."""
    has_fresh_sizes: bool = False
    """Whether the node has queried the other nodes for the size of its keyspace since it arrived."""

    def apart(self) -> list[QueuedWrite]:
        """Return an item for each single write, so that each can wait or fail alone."""
        write = self.write
        if not isinstance(write, PlainWrites):
            return [self]
        items = [QueuedWrite(one, self.deadline, self.bulk_caller, self.waits_briefly) for one in write.apart()]
        if self.patience_of_rows:
            for item, (_, _, rows) in zip(items, write.parts(), strict=True):
                item.deadline, item.waits_briefly = self.patience_of_rows[rows[0]]
        return items
