"""Holds a keyspace to its maximum size: refuses writes beyond it, or evicts keys. docs/caches.md is for users.

    service     the `Sizes` of a node: follows the topology, and passes writes, reads and calls to the next files
    keyspace    one keyspace on one node: its total, the exchange with the other primaries, and who evicts
    admission   which writes must wait, and which are refused
    quota_exempt_rows
                the rows of queues and tables that need no quota
    unevictable_rows
                the rows that are never evicted
    shard       the size of one served shard: counted once by a scan, then kept current by its writes
    live_bytes  a sum of sizes from which expired rows leave
    recency     when keys were last used
    evictor     finds the keys to evict in one shard, and deletes them

Nothing here is stored. A primary counts a shard when it starts to serve it, so followers, moves, splits and backups
need no rule of their own. An eviction is an ordinary delete, which replicas and watches see like any other.

Keyspaces without a limit do none of this work. With one, each write looks up the row that it replaces, and the nodes
exchange sizes after each fortieth of the maximum. A node remembers reads in 8 MB of memory. Eviction starts with the
shards whose keys are oldest. If writers are faster than it, their writes wait, and after a second are retried.

docs/guarantees.md says how far a keyspace can exceed its maximum. Further details:

  - While a shard is counted, the keyspace grows by at most a twentieth of its maximum, and further writes wait.
  - A write that deletes one key and puts a larger one can use a reserve within the margin; with a small maximum, it is
    16 KiB for each node. Once dead letters have used it up, further ones lose the text of their error, and the jobs of
    dead workers return only when there is room.
  - The shards of a transaction apply it one by one. If that exceeds the maximum for a moment, keys may be evicted.
  - After eviction is turned off, only a delete that was already on its way to the disk can still take effect.

The rules, each with what happens without it:

Z1  An eviction gets its keys while its group is formed, and only if the newest view has a keyspace that evicts.
    Otherwise one that waited in the queue deletes keys after eviction was turned off.
Z2  A shard evicts only after the node has had a view from the metadata store since it began to serve it, and
    `Admin.set_size` returns only when all primaries have the setting. Otherwise a node that is cut off, or one that has
    predicted its own takeover, evicts by an old setting.
Z3  A node saves the end of eviction before it reports it, and metadata without it is outdated (topology/history.py).
    Otherwise a restored or rebuilt store turns eviction on again.
Z4  A restored keyspace keeps the limit that its name has now, and never gets one from the backup. Otherwise the
    restore of an old backup evicts the data that it has brought back.
Z5  An eviction omits keys that a transaction has claimed, or that were used since they were chosen. Otherwise a key
    changes between the check and the commit of a transaction.
Z6  Between two exchanges of sizes, each primary adds at most its part of a twentieth of the maximum. Further writes
    wait. Otherwise writers outrun the count, the eviction, or the news from other nodes.
Z7  A write is refused only if it adds bytes, and only after its write id was looked up. A transaction is judged as a
    whole, by its home, before the commit point. Otherwise a full keyspace cannot be emptied, a retry denies a write
    that was applied, or a transaction is torn.
Z9  A write is refused only after an exchange that began after its arrival, and that has waited briefly for the
    transactions in progress. Otherwise it is refused although its sender has just made room in another shard.
Z10 The refusal of a retry is recorded with its write id, and says so. Otherwise the caller cannot rule out that an
    earlier copy is still applied, and a failover turns the refusal into an unknown outcome.
Z11 If an answer changes a size, the node asks again. Otherwise a late answer overwrites a newer size from the same
    sender, which has no reason to send that again.
Z12 A node orders evictions only after an exchange with all other primaries that answer. Otherwise it evicts for an
    excess that another node has removed up to a second ago.
Z13 An eviction spares locks, and the rows of queues, tables and logs. Otherwise a lock gets two holders, a job is lost,
    or a query misses records.
Z14 A keyspace that evicts judges writes like one that refuses, but by the size of its unevictable rows, and no write
    waits for their eviction. Otherwise they grow without bound, or a queue that fills the keyspace cannot be drained.

The tests are in tests/node/sizes/ and tests/cluster/test_sizes.py, and the removals in
tests/simulation/removals/sizes.py.
"""
