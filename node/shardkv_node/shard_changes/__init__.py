"""The node side of shard changes: a node serves, moves, splits and merges shards as the topology requires.

`shardkv.control` decides what to do. shardkv/control/SHARD_CHANGES.md has the rules, and says how to change one.

    reconciler                      compares the node with every new topology, and creates, adopts, drops and serves
                                    tablets
    topology_diff, tablet_index     limit that work to the shards that have changed
    change_task                     what all tasks share: progress, rate limit, fence, and the abort after an error; the
                                    task that splits or merges only copies
    replica_changes                 the tasks of a move, and of splits and merges with replicas
    sweeper                         drops a tablet that is no longer listed, once other nodes confirm their copies
    truncations                     drops the rest of a range for FLUSHDB, while its request waits
    lost_shards                     keeps deletes after an accepted loss, and finds the saved rows that go under them
    salvage                         creates a shard from the tablets of its parents, after an accepted loss
    shard_reporter, request_sample  report shards, changes and load to the controller
    sampler                         reads the rows from which the live size and the keys of each shard are estimated
    census, key_groups              find bounds that cut no table, log or tag

Invariants: each step is durable before the next. A task that fails aborts its change.

A new step needs a failpoint (../runtime/failpoints.py), so that tests can kill the node there. List it in `STEPS` of
tests/simulation/world/faults.py.
"""
