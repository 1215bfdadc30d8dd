"""The node side of shard changes: a node serves, moves, splits and merges shards as the topology requires.

    reconciler         compares the node with every new topology, and creates, adopts, drops and serves tablets
    change_task        what all tasks share: progress, rate limit, fence, and the abort after an error; the task that
                       splits a shard, or merges two, on the node that owns them
    replica_changes    the tasks of a move, which adds a replica and removes one; and of splits and merges with replicas
    sweeper            drops a tablet that is no longer listed, once other nodes confirm their copies
    salvage            creates a shard from the tablets of its parents, after an accepted loss
    shard_reporter     reports shards and changes to the controller

`shardkv.control` decides what to do; its rules are in shardkv/control/SHARD_CHANGES.md.
"""
