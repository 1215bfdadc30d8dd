"""What a move must carry to its target, and what its source must stop doing, removed by edits of the real code."""

from shardkv_node.engine.transfer.incoming import Incoming
from shardkv_node.engine.transfer.staging import StagingImport
from shardkv_node.ownership import Ownership
from shardkv_node.replication.log.storage import Storage
from shardkv_node.service import NodeService

_RETRIED = "writes_are_retried_after_a_move"
_REMEMBER_TABLETS = "self.before_fence = dict(self.tablets)\n    self._stop_serving(shard)"
_ALSO_FENCED_TABLETS = "(getattr(self._ownership, 'before_fence', {}) | self._ownership.tablets).__getitem__"
_SKIP_FIRST_BATCH = """started = vars(self).setdefault("started", set())
    chains = [chain for chain, _ in batches]
    batches = [batch for batch in batches if batch[0] in started]
    started.update(chains)
    numbers = {"""

MOVE_REMOVALS = {
    "fence-reads/gets": (
        "source_of_a_move_misses_its_commit",
        "is not linearizable",
        (Ownership.fence, "self._stop_serving(shard)", _REMEMBER_TABLETS),
        (NodeService._read, "self._ownership.tablets.__getitem__", _ALSO_FENCED_TABLETS),
    ),
    "whole-data/first-batch": (
        _RETRIED,
        "has lost the write in the log",
        (Storage._local_numbers, "numbers = {", _SKIP_FIRST_BATCH),
    ),
    "whole-data/records-in-tables": (
        _RETRIED,
        "in the table was applied twice",
        (Incoming.begin_staging, "self._admission.require()", "manifest.records.clear()"),
    ),
    "whole-data/records-in-memtables": (
        _RETRIED,
        "in the memtable was applied twice",
        (StagingImport.add_slice, "self._unwritten[", "found.records or self._unwritten["),
    ),
    "whole-data/records-in-the-log": (
        _RETRIED,
        "in the log was applied twice",
        (Storage._local_numbers, "if link.hidden_tablet:", "if False:"),
    ),
}
