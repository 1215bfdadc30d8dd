"""A standby: a read-only cluster that applies what `backup follow` stores of another one, and can take its place.

`Admin` has the calls, docs/standby.md is for operators, and STANDBY.md has the rules.

    results            what the calls return
    writer             stores the changes of a cluster's role, and writes as the only client that may
    positions          the stored moment of each keyspace
    replication_lag    how old the data is, without a wall clock
    late_objects       the restore points that a late location has
    source             reads the restore points and changes in the location
    expiry             notices keys that a wrong clock has expired
    steps              the changes between two restore points
    copies             restores keyspaces whose changes cannot be continued
    definitions        carries users, maximum sizes, caches and the end of keyspaces
    divergence_check   notices a source whose restore points no longer continue the standby's data
    applier            one round of all that
    promotion_records  writes and withdraws the records of a promotion
    creating           `standby create` and `cancel`; `overwrite_check` decides which clusters it may delete
    running            `standby run`; `peer_monitor` is its part while the cluster is no standby
    promotion          `standby promote`
    switching          `standby switch`
    stopping           `stop-writes`, `resume-writes`, `dismiss`, and the reopening of a source
    checking           `standby check`

The servers' part starts at shardkv/topology/role.py, and that of the source at
shardkv/backup/following/promotion_watch.py. shardkv/topology/role_changes.py has every change of a role.

Invariants: a keyspace without a goal has exactly the data of its restore point. Any command may be killed at any step.

The tests are in tests/shardkv/standby/, and those with several clusters start at tests/simulation/sites.py.
"""
