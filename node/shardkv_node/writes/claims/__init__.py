"""Claims on the keys of served shards: locks, barriers, reservations, and the plain requests that wait for them.

    queue   the claims on one shard, and the order in which they are granted; no I/O
    index   finds claims by key and range
    table   the queues of all shards, on the event loop
    in_doubt_locks
            lets partial scans skip keys whose commit is undecided

Invariants: a claim is granted when no claim that clashes with it is granted or ahead of it; T17, T20 and T28 have the
exceptions. Claims are only in memory, and end when the node stops serving the shard.

The node's transactions/TRANSACTIONS.md has the rules, and says how to change one.
"""
