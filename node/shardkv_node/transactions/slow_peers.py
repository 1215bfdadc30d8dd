"""`SlowPeers`: how long a home waits for the PREPARE of each node, and which nodes it does not try at all (T27). Pure.

A home holds its locks while it waits. A fixed timeout is too short for a slow disk, or too long for a frozen node.
"""

from collections import Counter

PATIENCE_FACTOR = 3
"""A PREPARE can wait for the sync in progress and for that of an earlier FINISH, before its own."""


class SlowPeers:
    """What one node has learned from the PREPAREs that it sent."""

    def __init__(self) -> None:
        self._last_s: dict[str, float] = {}
        self._abandoned = Counter[str]()

    def patience_s(self, node: str) -> float:
        """Return how long the next answer of a node may take, judging by its last one."""
        return PATIENCE_FACTOR * self._last_s.get(node, 0.0)

    def note_answer(self, node: str, seconds: float) -> None:
        self._last_s[node] = seconds

    def note_abandoned(self, node: str) -> None:
        """Note a PREPARE that its home no longer waits for. Call `note_discarded` once it is aborted."""
        self._abandoned[node] += 1

    def note_discarded(self, node: str) -> None:
        self._abandoned[node] -= 1

    def is_behind(self, node: str) -> bool:
        """Return whether another PREPARE would wait just as long, and then conflict with an abandoned one."""
        return self._abandoned[node] > 0
