"""The order in which a worker asks its queues for jobs, and which jobs of unprefixed queues it may run. No I/O.

0.4.0 stored tasks without `global_keyprefix`. So a worker with a prefix also *inherits* the queues of the same names
without it: their waiting, delayed and retried tasks.

Invariant: it never runs a marked message from there, which is of a site without a prefix.
"""

from collections.abc import Iterable

INHERITED_FIRST_EVERY_S = 1.0
"""Inherited queues are mostly empty, so a busy worker asks them only this often."""
FOREIGN_PAUSE_S = 10.0
"""How long a worker leaves an inherited queue to the other site whose task it has found there."""


class QueueOrder:
    """Orders the stored names of one channel's queues."""

    def __init__(self, names: Iterable[str], *, prefix: str, inherits: bool, strategy: str) -> None:
        self._names = sorted(names) if strategy == "sorted" else list(names)
        self._prefix = prefix
        self._rotates = strategy == "round_robin"
        self._own = {prefix + name: name for name in self._names}
        self._paused_until = {name: 0.0 for name in self._names if inherits and name not in self._own}
        """By inherited queue: until when the worker takes no job from it."""
        self._inherited_first_at = 0.0
        self._foreign_ids: dict[str, set[str]] = {}

    @property
    def stored_names(self) -> list[str]:
        return [*self._own, *self._paused_until]

    def is_inherited(self, stored_name: str) -> bool:
        return stored_name in self._paused_until

    def name_of(self, stored_name: str) -> str:
        """Return the name under which the program consumes a queue."""
        return self._own.get(stored_name, stored_name)

    def next_order(self, now: float) -> list[str]:
        """Return the queues for one take."""
        if self._rotates:  # so that a full queue does not starve the others
            self._names.append(self._names.pop(0))
        own = [self._prefix + name for name in self._names]
        inherited = {name: None for name in self._names if self._paused_until.get(name, now + 1) <= now}
        if not inherited or now < self._inherited_first_at:
            return [*own, *inherited]
        self._inherited_first_at = now + INHERITED_FIRST_EVERY_S
        pairs = zip(self._names, own, strict=True)
        return [each for name, stored in pairs for each in ([name, stored] if name in inherited else [stored])]

    def on_inherited(self) -> None:
        """Note that an inherited queue had a task. Its others are older than those with the prefix."""
        self._inherited_first_at = 0.0

    def on_foreign(self, stored_name: str, ids: set[str], now: float) -> set[str]:
        """Note jobs of another site. Returns those that it has found the last time too."""
        self._paused_until[stored_name] = now + FOREIGN_PAUSE_S
        stale = ids & self._foreign_ids.get(stored_name, set())
        self._foreign_ids[stored_name] = ids
        return stale
