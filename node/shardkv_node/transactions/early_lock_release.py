"""`EarlyCommits`: the commits whose other shards have released their locks before the home's write (T39).

Others may already have overwritten what such a commit has read, so it has its place in the order before it is applied.
Invariant: while its write may still be applied, its keys are locked in every period of this node (T40).
"""

from shardkv_node.ownership import ServingPeriod
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.transactions.locking import LockedParticipant
from shardkv_node.writes.claims.queue import Claim, Purpose


class EarlyCommits:
    """The early commits of one node whose write has no known outcome."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self.undecided: dict[LockedParticipant, None] = {}
        context.ownership.on_begin.append(self._lock_again)

    def _lock_again(self, period: ServingPeriod) -> None:
        """A write that is stuck on a full disk outlasts its period. One whose sync failed may return at a restart."""
        is_decided = period.is_settled and not self._context.store.health.poisoned
        for locked in [each for each in self.undecided if each.period.tablet == period.tablet]:
            if is_decided:
                del self.undecided[locked]
            else:
                locked.lock = Claim(Purpose.LOCK, period.tablet, exclusive=locked.lock.exclusive, is_in_doubt=True)
                self._context.committer.claims.restore(locked.lock)
