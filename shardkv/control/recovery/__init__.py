"""The ways back after lost metadata or lost replicas.

    survivors        chooses the copy with which a shard continues; all the ways below use it
    rebuilding       `meta rebuild`: merges the topologies that the nodes have saved, and marks every shard as in doubt
    in_doubt_shards  the controller ends a doubt once enough nodes have reported their copies
    recovery         `cluster recover`: the operator accepts a loss
    terms            keeps versions rising across all of this

Invariant: a shard continues only from a copy that provably has every acknowledged write, or after the operator has
given up every copy that could have more.

The rules are under "A rebuild of the metadata" in ../SHARD_CHANGES.md, which says how to change one.
"""
