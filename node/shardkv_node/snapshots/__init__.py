"""One moment of several nodes: barriers, which backups use too, and the snapshots that clients read.

    write_barrier
             keeps writes away from some shards while all nodes pin theirs (T17 and T18 in
             ../transactions/TRANSACTIONS.md)
    service  pins the shards of a snapshot, and keeps the pins while they are read
    reads    answers reads from those pins

The router coordinates the nodes, in router/shardkv_router/snapshots.py.

Invariant: barriers and pins end by themselves, whatever the caller does.

The tests are in tests/shardkv/client/test_snapshots.py, and the removals in tests/simulation/removals/barriers.py.
"""
