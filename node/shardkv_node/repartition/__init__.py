"""The node side of a change of kind: copies a keyspace into shards of the other kind, while it is served.

"A change of kind" in shardkv/control/SHARD_CHANGES.md has the steps, and the rules K1 to K11.

    service   follows the attempts in the topology, and answers the steps of their leaders
    leader    the one node that takes an attempt from its start to its commit
    copier    sends the rows of the old shards on this node, and then those that have changed
    receiver  writes them to the new shards on this node
    messages  what the nodes send each other

Invariant: all progress is in memory. An attempt that loses any of it is given up, and its copy is dropped.

The tests are tests/cluster/test_change_of_kind.py and tests/simulation/scenarios/kinds.py.
"""
