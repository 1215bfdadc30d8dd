"""A small bug for each checker of invariants.py to notice: (scenario, finding, edits), as in __init__.py."""

from shardkv_node.engine.writes import history
from shardkv_node.replication.core.primary import Primary
from shardkv_node.replication.log.storage import Storage
from shardkv_node.transactions.home import Home
from shardkv_node.transactions.participants import Participants
from shardkv_node.watch import history_manager
from shardkv_node.writes.claims.queue import ClaimQueue
from shardkv_node.writes.claims.table import ClaimTable
from shardkv_node.writes.committer import Committer
from shardkv_node.writes.lanes import Lanes
from shardkv_node.writes.write_queue import WriteQueue
from tests.simulation.checks.invariants import FINDING
from tests.simulation.removals.commits import HOT, LOCKED
from tests.simulation.removals.lag import WAITS
from tests.simulation.removals.watches import RESTARTS

_WRITES = "ledger_on_three_replicas"
_RESTORED = "participant_is_served_again_after_a_restart"

_BUGS = {
    "queue": (_WRITES, "a queue has a wrong size", (WriteQueue._count_out, "-= item.size", "-= 0")),
    "committer": (
        _WRITES,
        "writes are queued, and nothing",
        (Committer._end_group, "if self._queue.length", "if False"),
    ),
    "lanes": (WAITS, "tablet", (Lanes.close, "if each is not lane", "if True")),
    "log": (_WRITES, "an empty backlog", (Storage._take_groups, " + GROUP_OVERHEAD_BYTES", "")),
    "primary": (_WRITES, "node-", (Primary._is_replicated, "in leader.required", "in leader.required[1:]")),
    "claims": (HOT, "two claims hold", (ClaimQueue._decide, "if blocker is not None:", "if False:")),
    "waiters": (LOCKED, "a WRITE waits", (ClaimTable.note_change, "self._changed[tablet] = None", "pass")),
    "parts": (_RESTORED, "a lock in shard", (Participants.restore, "{*stored.changes.keys}", "set()")),
    "records": (_RESTORED, "shard", (Home._start_finishing, "calls = ", "self._forget(state, slot); calls = ")),
    "history": (RESTARTS, "the history has another put", (history._changes_by_tablet, "rows.values,", "rows.keys,")),
    "recording": (RESTARTS, "shard", (history_manager._may_have_rows, "return bool(", "return False and (")),
}
INVARIANT_REMOVALS = {
    f"invariant/{name}": (scenario, f"{FINDING}: {finding}", edit) for name, (scenario, finding, edit) in _BUGS.items()
}
