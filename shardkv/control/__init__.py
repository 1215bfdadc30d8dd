"""Decisions about shards and nodes: the rules of shard changes, the steps of a node, jobs and plans. No I/O.

Everything here is a function from the state of the cluster to a transaction on the metadata store, or to a list of
steps. `shardkv.servers.metadata` and the nodes carry them out. SHARD_CHANGES.md is the specification; read it first.

    shards      the rules for one shard: replicas, moves, splits, merges, and what a node does with its tablets
    planning    where copies go
    state       `ClusterState`, the input of all decisions below, and the documents of jobs and keyspaces
    recovery    the ways back after lost metadata or lost replicas
    jobs        the next step of each job
    balance     what the controller starts automatically
    commands    what an operator starts
    controller  runs the jobs and the balance, one `tick` at a time
    status      what `cluster status` reports

Each imports only those above it.

Invariant: all state that matters is in the store, and each transaction compares every document that it depends on. So
any process may be killed, or run twice, at any time.

The tests in tests/shardkv/control/ need no cluster. tests/simulation/ runs the same code under faults.
"""
