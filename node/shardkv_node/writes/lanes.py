"""`Lanes`: keeps the writes that need a lagging follower apart from all others (S8 and S9 of REPLICATION.md).

A lane has one group in flight at a time, and a queue behind it. A node usually has only its main lane, which makes its
groups large. But a group is only as fast as its slowest follower. So the shards that need the same lagging followers
get a side lane. When its group ends, that lane closes, and its queue returns to the head of the main one.

The writes to tablets that the store holds back, for example until they are compacted, wait in the same way: in a side
lane without a group, one for each reason.

Invariants: a tablet is in at most one group in flight; its writes keep their order.
"""

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from time import monotonic

from shardkv_node.engine.writes.write_request import WriteGroup
from shardkv_node.writes.queued_write import QueuedWrite
from shardkv_node.writes.write_queue import WriteQueue

NO_TABLETS = frozenset[int]()
NONE_HELD: Mapping[int, str] = {}


@dataclass(slots=True, eq=False)
class Lane:
    """A group between log and apply, and the writes behind it."""

    key: Hashable
    """None for the main lane. For held writes, their reason as a string."""
    queue: WriteQueue
    group: WriteGroup | None = None
    """The main lane is without one at times, and a lane of held writes always."""
    local: WriteGroup | None = None
    """The part of the group that the store logs itself. That is all of it, unless it has replicated tablets."""
    replicated: Set[int] = NO_TABLETS
    """The tablets of the group that wait for followers. In a side lane, these are all of its tablets."""
    items: Sequence[QueuedWrite] = ()
    """The writes of the group, if its time is to be measured."""
    started_at: float = 0.0
    """When the group was formed, or the wait began."""


class Lanes:
    """The lanes of one node."""

    def __init__(self, new_queue: Callable[[], WriteQueue]) -> None:
        self._new_queue = new_queue
        self.main = Lane(None, new_queue())
        self.lagging: dict[int, frozenset[str]] = {}
        """By served tablet: those of its required followers that lag, if there are any."""
        self.open: dict[Hashable, Lane] = {}
        """The side lanes, by key."""
        self.holding: dict[int, Lane] = {}
        """By tablet: the side lane that has writes to it, in its group or in its queue."""

    def sort(self, items: Sequence[QueuedWrite], held: Mapping[int, str]) -> dict[Hashable | None, list[QueuedWrite]]:
        """Group writes by the keys of their lanes. A batch stays whole if it needs only one.

        `held`: by tablet, why its writes must wait.
        """

        def key_of(tablet: int) -> Hashable | None:
            lane = self.holding.get(tablet)
            return held.get(tablet) or self.lagging.get(tablet) if lane is None else lane.key

        by_key: dict[Hashable | None, list[QueuedWrite]] = {}
        for batch in items:
            keys = {*map(key_of, {*batch.write.tablets})}
            for item in (batch,) if len(keys) == 1 else batch.apart():
                by_key.setdefault(key_of(item.write.tablets[0]), []).append(item)
        return by_key

    def start(self, key: Hashable, tablets: Set[int]) -> Lane:
        """Open a side lane for a group that writes these tablets."""
        lane = self.open[key] = Lane(key, self._new_queue(), started_at=monotonic())
        self.holding.update(dict.fromkeys(tablets, lane))
        return lane

    def park(self, lane: Lane, item: QueuedWrite) -> None:
        """Queue a write behind the group of a lane. Raises Overloaded."""
        lane.queue.add(item)
        self.holding.update(dict.fromkeys(item.write.tablets, lane))

    def close(self, lane: Lane) -> None:
        """Close a side lane whose group or wait has ended."""
        del self.open[lane.key]
        self.holding = {tablet: each for tablet, each in self.holding.items() if each is not lane}
        self.main.queue.take_back(lane.queue)

    def with_group(self, group: WriteGroup) -> Lane:
        """Return the lane of a group in flight."""
        for lane in self.open.values():
            if lane.group is group:
                return lane
        return self.main

    def writing(self, tablet: int) -> Lane:
        """Return the only lane whose group may write a tablet."""
        lane = self.holding.get(tablet)
        return lane if lane is not None and tablet in lane.replicated else self.main

    def check_invariants(self) -> None:
        """Assert that each tablet belongs to one lane, which has its group and all writes that must follow it."""
        self.main.queue.check_invariants()
        if not (self.open or self.holding):
            return
        for lane in self.open.values():
            lane.queue.check_invariants()
            assert lane.group is not None or isinstance(lane.key, str), "a side lane outlives its group"
            queued = {tablet for item in lane.queue.writes() for tablet in item.write.tablets}
            for tablet in queued.union(lane.replicated):
                assert self.holding.get(tablet) is lane, f"a write to tablet {tablet} can pass its lane"
        for tablet, lane in self.holding.items():
            assert self.open.get(lane.key) is lane, f"tablet {tablet} waits in a lane that has closed"
        if self.main.group is not None:
            assert self.holding.keys().isdisjoint(self.main.group.tablets()), "a tablet is in two lanes"

    def by_followers[T](self, items: Iterable[T], tablets_of: Callable[[T], Iterable[int]]) -> list[list[T]]:
        """Group replies by the lagging followers that must confirm them."""
        groups: dict[frozenset[str], list[T]] = {}
        for item in items:
            followers = frozenset[str]().union(*filter(None, map(self.lagging.get, tablets_of(item))))
            groups.setdefault(followers, []).append(item)
        return [*groups.values()]

    def slower_rows(self, tablets: Sequence[int | None], held: Mapping[int, str] = NONE_HELD) -> list[int]:
        """Return the places of the rows that are `held` or need lagging followers, unless all wait for the same."""
        reasons: Mapping[int, Hashable] = {**self.lagging, **held} if held else self.lagging
        waits = [*map(reasons.get, tablets)]  # type: ignore[arg-type]  # None finds nothing
        return [place for place, each in enumerate(waits) if each] if len({*waits}) > 1 else []
