"""`Sizes`: what reads, writes and commits need of ../sizes/. They call it only while `Committer.sized` has a tablet."""

from collections.abc import Sequence
from typing import Protocol

from shardkv.wire.transactions import Growth
from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.writes.queued_write import QueuedWrite


class Sizes(Protocol):
    """The limits of the keyspaces of a node. The methods for commits require a tablet in `Committer.sized`."""

    def note_reads(self, tablets: Sequence[int], keys: Sequence[bytes]) -> None:
        """Note that the keys of a frame were used."""

    def admit(self, items: list[QueuedWrite]) -> list[QueuedWrite]:
        """Return the writes of the next group, some with a `refusal`. The others wait, and are submitted again."""

    def on_sequenced(self, entries: Sequence[RowsEntry]) -> None:
        """Count the rows of a group, before they are applied."""

    async def wait_for_quota(self, tablet: int, size: int, deadline: float | None) -> None:
        """Wait until a commit with this many bytes may start. Raises Overloaded."""

    def growth_of(self, tablet: int, keys: Sequence[bytes], kinds: bytes, values: Sequence[bytes]) -> Growth:
        """Return what a locked part would add."""

    def admit_commit(self, tablet: int, own: Growth, others: Growth) -> None:
        """Raise KeyspaceFull unless there is quota for the writes of the home and of the other participants."""
