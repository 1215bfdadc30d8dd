"""The state of a cluster at one moment, and the documents that all decisions read and write.

    cluster_state                  `ClusterState`: the topology, the reports of the nodes, and the time
    keyspaces, job_documents       the transactions that create and end keyspaces and jobs
    drops                          the jobs that drop a range of keys
    repartitions                   what a change of kind needs, and what is left of a failed one
    standby                        whether a standby is at a whole moment
    replica_status, spread_advice  which replicas are behind or badly spread, and the remedy
    shard_sizes                    the sizes at which shards are split and merged
    large_shards, uneven_nodes     which shards are too large, and why some cannot be shared
    first_splits                   the splits that give each node a part of a small range keyspace
    links                          which running nodes cannot reach each other
    busy_shards, balance_holds     what automatic balance should move, and what it must leave alone

Invariants: a keyspace is listed only while all its shards exist. A finished job never changes again.

The stored fields themselves are in shardkv/topology/documents.py. The tests are in tests/shardkv/control/.
"""
