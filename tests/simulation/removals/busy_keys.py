"""The rules for keys that many transactions share, from T42 on: (scenario, finding, edits)."""

from shardkv.transactions.attempt import Attempt
from shardkv.transactions.cluster import ClusterBackend

BUSY_KEY_REMOVALS = {
    "T42/used": (
        "blocks_write_one_key_outside_their_homes",
        "only writes conflicts",
        (Attempt.commit, "if self.turns is None", "if True"),
    ),
    "T42/first-id": (
        "read_of_a_waiting_block_becomes_outdated",
        "restored keyspace",
        (ClusterBackend.commit, "footprint.first_id is None and ", ""),
    ),
    "T43/used": (
        "blocks_make_one_read_beside_writers",
        "only read of a block conflicts",
        (Attempt.reading, "if self.turns is None", "if True"),
    ),
    "T43/first": (
        "blocks_make_two_reads_beside_writers",
        "never existed",
        (Attempt._repeating_first_read, "self._started_reads > 1 or ", ""),
    ),
}
