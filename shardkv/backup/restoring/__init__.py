"""`backup restore`: chooses a saved state, and brings it back into a running cluster.

    request, restore         what is asked; the entry, which chooses the states and restores each
    states, choice           the backups and moments in a location, and which one to restore
    empty_states             lists the states that have keys, if that one has none
    lineage_warnings         warns of a cluster that has replaced the restored one, and of the backups of clones
    targets                  the chosen states while they are read, and the keyspaces that get them
    whole_keyspaces          the restore that replaces keyspaces
    staging                  its steps: fill a temporary keyspace, then swap it in (shardkv/control/commands/restore.py)
    replay                   turns a backup and the changes after it into a backup of a later moment (F3)
    clipped_dump             takes the keys of dropped ranges out of a dump
    disk_space, size_limits  check that it fits on the disks, and in the maximum size of its keyspace
    minimum_size             what remains of a shard after compactions, at least, and whether it has a key
    upload                   sends the shards to their nodes
    refill_meter             measures how far their followers have come
    failure_hints            says how to continue after a failure, and how to free what it took
    swap_checks              asks the nodes what they serve, before and after the swap
    partial_restore          the restores of a prefix and of lost keys, and dry runs
    saved_keys               reads the keys of a state, through the keyspace of `scratch`
    diff_restore             compares them with the current ones, and writes the differences (F4)
    layer_keys               repairs the tables, queues and logs among those keys
    lost_keys                chooses the states before accepted losses, and counts what they took
    lost_shards              puts that back, as files under the current ones (F8)

Invariants: no keyspace is replaced before all are uploaded and replicated. Each step follows from the topology, so a
second run continues an interrupted one.

The tests are in tests/shardkv/backup/, and the removals in barriers.py and losses.py of tests/simulation/removals/.
"""
