"""`FairQueue`: serves its callers in turn, by the size of their work. Pure.

The algorithm is that of Demers, Keshav and Shenker (1989). Imagine that all waiting callers were served at once, at
equal speed: items leave in the order in which they would then be finished. So a small item passes the large ones of
others.

Invariants: the items of one caller keep their order; no item is passed forever.
"""

from collections.abc import Callable, Hashable, Iterator
from heapq import heappop, heappush


class FairQueue[T]:
    """Waiting items. Sizes are positive, in any one unit."""

    def __init__(self) -> None:
        self.callers: dict[Hashable, float] = {}
        """The callers that have items here, each with the `_served` at which its last one would be finished."""
        self._served = 0.0
        """How much a caller would have got that had always been waiting."""
        self._heap: list[tuple[float, int, Hashable, int, T]] = []
        self._added = 0

    def __len__(self) -> int:
        return len(self._heap)

    def __iter__(self) -> Iterator[T]:
        """Iterate over the items, in no particular order."""
        return (entry[-1] for entry in self._heap)

    def add(self, caller: Hashable, size: int, item: T) -> None:
        finish = self.callers[caller] = self.callers.get(caller, self._served) + size
        self._added += 1
        heappush(self._heap, (finish, self._added, caller, size, item))

    @property
    def next_size(self) -> int:
        """The size of the item that `pop` returns."""
        return self._heap[0][3]

    def pop(self) -> T:
        finish, _, caller, size, item = heappop(self._heap)
        self._served += size / len(self.callers)
        if self.callers[caller] == finish:
            del self.callers[caller]
        if not self._heap:
            self._served = 0.0
        return item

    def pop_all(self) -> list[T]:
        return [self.pop() for _ in range(len(self._heap))]

    def pop_if(self, is_chosen: Callable[[T], bool]) -> list[T]:
        """Take some items out, the oldest first. The others keep their turns."""
        chosen = {number: item for _, number, _, _, item in self._heap if is_chosen(item)}
        if chosen:
            self._heap = sorted(entry for entry in self._heap if entry[1] not in chosen)  # a sorted list is a heap
            self.callers.clear()
            self.callers.update((caller, finish) for finish, _, caller, _, _ in self._heap)
        return [chosen[number] for number in sorted(chosen)]
