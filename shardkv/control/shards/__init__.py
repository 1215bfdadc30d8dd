"""The rules for one shard: its replicas, its changes, and what a node does with its tablets.

    meta_txn       builds a transaction that compares what it has read
    replicas       the primary, the in-sync replicas and the learners of a shard
    shard_changes  begin, commit and abort of a move, split or merge
    node_steps     what a node must create, serve and drop for a given topology
    deletion       when a node may delete a tablet
    node_report    what a node reports to the controller

Invariants: a new primary or list of replicas raises the epoch. Of the commit and the abort of a change, exactly one is
applied. A tablet is deleted only on proof that it is obsolete.

A mistake here loses data. Almost every condition is a rule of ../SHARD_CHANGES.md, which says how to change one.
"""
