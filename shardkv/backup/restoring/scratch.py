"""`Scratch`: the temporary keyspace from which diff_restore.py reads the saved keys.

It has one copy and accepts requests, so it can lose rows or get others, and a key that it lacks would be deleted.
Invariant: its rows are used only if `prove`, after the last was read, has excluded each way to change them:

    it was dropped or replaced                  no other run has its name, and it still has its source
    it continued after an accepted loss         that raises `term_min`, which splits and merges pass on
    a repair, a crash, a directory put back     no node that may have had one of its shards has restarted
    someone wrote to it                         its `term_min` is above the term of every saved version
"""

import hashlib
import os
from dataclasses import dataclass

from shardkv.backup.cluster import Cluster
from shardkv.backup.restoring import swap_checks
from shardkv.control.commands.restore import SCRATCH, is_scratch, shards_of
from shardkv.errors import ShardUnavailable
from shardkv.topology.documents import RESTORED
from shardkv.topology.remedies import Step, refusal
from shardkv.topology.view import Topology

NONCE_BYTES = 4


@dataclass(frozen=True)
class Scratch:
    name: str
    source: str
    saved_term: int
    before_upload: Topology

    @classmethod
    def new(cls, topology: Topology, target: str, source: str, prefix: bytes, saved_term: int) -> Scratch:
        keys = hashlib.sha256(f"{target} {source} ".encode() + prefix).hexdigest()[:12]
        return cls(f"restore-{keys}-{os.urandom(NONCE_BYTES).hex()}", f"{source}{SCRATCH}", saved_term, topology)

    @property
    def term_min(self) -> int:
        return self.saved_term + 1

    def leftovers(self) -> list[str]:
        """Return the keyspaces of killed runs for the same keys. Nothing says what has happened to their rows."""
        stem, found = self.name[: -2 * NONCE_BYTES], []
        for each in self.before_upload.keyspace_documents.values():
            restoring = each.restoring
            name, source = (restoring.target, restoring.source) if restoring else (each.name, each.restored_from)
            if name.startswith(stem) and is_scratch(source):
                found.append(each.name)
        return found

    def prove(self, cluster: Cluster, target: str) -> None:
        """Raise ShardUnavailable unless all rows that were read so far are exactly the saved ones."""
        try:
            doubt = cluster.retrying(lambda: self._doubt(cluster), lambda error: None)
        except ShardUnavailable:
            doubt = "one of its shards is unavailable"
        if doubt:
            problem = f"The temporary keyspace {self.name} may not have exactly the saved keys: {doubt}."
            raise refusal(ShardUnavailable, f"{problem} No key of {target!r} was changed.", Step("restore"), " again.")

    def _doubt(self, cluster: Cluster) -> str:
        now = cluster.topology()
        document, shards = now.keyspace_documents.get(self.name), shards_of(now, self.name)
        if self.name not in now.keyspaces or document is None or document.restored_from != self.source:
            return "it was dropped or replaced"
        if any(shard.term_min != self.term_min for shard in shards):
            return "it has lost data"
        before, after = _starts(self.before_upload), _starts(now)
        has_stayed = all(shard.last_change == RESTORED for shard in shards)
        for name in sorted({shard.node for shard in shards} if has_stayed else {*before, *after}):
            if before.get(name) != after.get(name):
                return f"node {name} was restarted, added or removed"
        return "" if swap_checks.is_unwritten(cluster, now, self.name, self.saved_term) else "it was written to"


def _starts(topology: Topology) -> dict[str, str]:
    return {name: node.start_id for name, node in topology.nodes.items()}
