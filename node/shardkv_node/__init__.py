"""The node program: serves its shards from a single storage engine. JOURNEYS.md follows a put through it.

    __main__, process, readiness   start, register, serve and drain
    clock_check                    holds the start back while the clock is far ahead
    service                        passes each request to one of the next packages
    ownership                      the shards that the node serves now
    reads, writes                  the way of a read, and of a write
    disk_reads, disk_fetcher       let both wait for the disk beside the event loop
    engine                         the storage engine, which can also be embedded
    replication                    keeps the replicas of a shard equal
    shard_changes, metadata_guard  follow the topology: move, split, merge and drop shards
    repartition                    copies a keyspace into shards of the other kind
    transactions, snapshots, watch, backup, sizes, lock_positions
                                   the node's part in these features
    runtime, state_files, slow_requests, hot_keys
                                   what those parts share; the node's own files; its slow log; its samples of keys
    offline                        the commands for the directory of a stopped node
    bulk                           builds the tables of a keyspace outside the cluster
    compat                         the engine class of the single-node store

Invariants: a request is served only for a shard that the node serves now, at exactly the epoch that it names. The store
is used only on the event loop, so long work must run in short steps.

The tests are in tests/node/. tests/simulation/ runs whole nodes under faults.
"""
