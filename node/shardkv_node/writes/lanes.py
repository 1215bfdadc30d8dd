"""`Lanes`: keeps the writes that need a lagging follower apart from all others (S8 and S9 of REPLICATION.md).

A node commits one group at a time, which makes its groups large. But a group is only as fast as its slowest follower.
So the shards that need the same lagging followers get a lane: a group of their own, and a queue behind it. When that
group ends, the lane closes, and its queue returns to the head of the main one.

Invariants: a tablet is in at most one group in flight; its writes keep their order.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import TypeVar

from shardkv.errors import ShardFenced
from shardkv_node.engine.writes.write_request import WriteGroup
from shardkv_node.writes.queued_write import QueuedWrite
from shardkv_node.writes.write_queue import WriteQueue

T = TypeVar("T")


@dataclass(slots=True, eq=False)
class Lane:
    """A group that waits for lagging followers, and the writes behind it."""

    key: Hashable
    group: WriteGroup
    in_flight: set[int]
    """The tablets of the group."""
    queue: WriteQueue


class Lanes:
    """The lanes of one node. Nothing here is used while `lagging` and `open` are empty."""

    def __init__(self, new_queue: Callable[[], WriteQueue]) -> None:
        self._new_queue = new_queue
        self.lagging: dict[int, frozenset[str]] = {}
        """By served tablet: those of its required followers that lag, if there are any."""
        self.open: dict[Hashable, Lane] = {}
        self.holding: dict[int, Lane] = {}
        """By tablet: the lane that has writes to it, in its group or in its queue."""

    def key_of(self, tablet: int) -> Hashable | None:
        """Return the lane for the next write to a tablet. None: it goes into the main group."""
        lane = self.holding.get(tablet)
        return self.lagging.get(tablet) if lane is None else lane.key

    def sort(self, items: Sequence[QueuedWrite]) -> dict[Hashable | None, list[QueuedWrite]]:
        """Group writes by the keys of their lanes. A batch stays whole if it needs only one."""
        by_key: dict[Hashable | None, list[QueuedWrite]] = {}
        for batch in items:
            keys = {*map(self.key_of, {*batch.write.tablets})}
            for item in (batch,) if len(keys) == 1 else batch.apart():
                by_key.setdefault(self.key_of(item.write.tablets[0]), []).append(item)
        return by_key

    def start(self, key: Hashable, group: WriteGroup, tablets: set[int]) -> None:
        """Open a lane for a group that was just proposed."""
        lane = self.open[key] = Lane(key, group, tablets, self._new_queue())
        self.holding.update(dict.fromkeys(tablets, lane))

    def park(self, lane: Lane, item: QueuedWrite) -> None:
        """Queue a write behind the group of a lane. Raises Overloaded."""
        lane.queue.add(item)
        self.holding.update(dict.fromkeys(item.write.tablets, lane))

    def close(self, group: WriteGroup) -> Lane | None:
        """Close the lane of a group that has ended, and return it. None: that was the main group."""
        lane = next((each for each in self.open.values() if each.group is group), None)
        if lane is not None:
            del self.open[lane.key]
            self.holding = {tablet: each for tablet, each in self.holding.items() if each is not lane}
        return lane

    def flying(self, tablet: int) -> Lane | None:
        """Return the lane whose group writes a tablet, if there is one."""
        lane = self.holding.get(tablet)
        return lane if lane is not None and tablet in lane.in_flight else None

    def by_followers(self, items: Iterable[T], tablets_of: Callable[[T], Iterable[int]]) -> list[list[T]]:
        """Group replies by the lagging followers that must confirm them."""
        groups: dict[frozenset[str], list[T]] = {}
        for item in items:
            followers = frozenset[str]().union(*filter(None, map(self.lagging.get, tablets_of(item))))
            groups.setdefault(followers, []).append(item)
        return [*groups.values()]

    def slower_rows(self, tablets: Sequence[int | None]) -> list[int]:
        """Return the places of the rows for lagging followers, unless all rows of their frame need the same ones."""
        followers = [*map(self.lagging.get, tablets)]  # type: ignore[arg-type]  # None finds nothing
        return [place for place, each in enumerate(followers) if each] if len({*followers}) > 1 else []


def must_go_alone() -> ShardFenced:
    """Return the refusal of rows that would hold up the other callers of their frame (S9).

    It has the detail of a lock, since that makes all releases of routers send such rows again at once, and alone.
    """
    message = "A replica of the shard answers slowly, so its rows must be sent apart from those of other shards."
    return ShardFenced(message, detail={"transaction": True}, hint="Retry.")
