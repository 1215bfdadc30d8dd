"""The state that all groups of writes of a store share: the group in flight, the last version, and counters.

Invariants:
  - at most one group is in flight: logged, but not applied yet. Tablets are created, dropped and frozen only between
    groups, and no group is logged during a freeze;
  - versions increase: a new term starts above all versions of the earlier ones.
"""

from collections.abc import Callable

from shardkv_node.engine.rows.columns import make_version
from shardkv_node.engine.writes.write_request import WriteGroup


class GroupState:
    """The group in flight, the last version and the counters of one store."""

    __slots__ = ("active_bytes", "applied", "freezing", "in_flight", "last_version", "waiting")

    def __init__(self, term: int, active_bytes: int) -> None:
        self.begin_term(term)
        self.in_flight: WriteGroup | None = None
        self.freezing = False
        """Whether the memtables are being frozen (../freezer.py)."""
        self.waiting: list[Callable[[], None]] = []
        """Calls of `between_groups` that wait until the groups are `idle`."""
        self.active_bytes = active_bytes
        """Memory of the rows in active memtables."""
        self.applied = 0
        """Number of writes applied since the store was opened."""

    def begin_term(self, term: int) -> None:
        """Assign versions of this term from now on. Requires: it is higher than the current one, and durable."""
        self.last_version = make_version(term, 0)
        """The last version assigned. Each write gets the next one."""

    @property
    def idle(self) -> bool:
        """Whether no group is in flight, and no freeze."""
        return self.in_flight is None and not self.freezing

    def require_idle(self) -> None:
        """Raise an error unless the groups are `idle`."""
        if not self.idle:
            raise RuntimeError("A group or a freeze is in flight: wait for its end before this call.")

    def between_groups(self, call: Callable[[], None]) -> None:
        """Run `call`, which must not raise, while the groups are `idle`: now, or after the current group or freeze."""
        if self.idle:
            call()
        else:
            self.waiting.append(call)

    def run_waiting(self) -> None:
        """Run the calls that waited for the end of a group or freeze, until one of them starts a freeze."""
        while self.waiting and self.idle:
            self.waiting.pop(0)()
