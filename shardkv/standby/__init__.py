"""A standby: a read-only cluster that applies what `backup follow` stores of another one, and can take its place.

`Admin` has the four calls, docs/standby.md is for operators, and STANDBY.md has the rules.

    results      what the calls return
    writer       changes the role of a cluster, and writes as the only client that may
    positions    the stored moment of each keyspace
    source       reads the marks and changes in the location
    steps        the changes between two marks
    copies       restores keyspaces whose changes cannot be continued
    definitions  carries users, maximum sizes, caches and the end of keyspaces
    applier      one round of all that
    running      `standby create` and `run`
    promotion    `standby promote`
    switching    `standby switch`

The servers' part starts at shardkv/topology/role.py, and that of the source at shardkv/backup/following/successor.py.

Invariants: a keyspace without a goal has exactly the data of its mark. Any command may be killed at any step.

The tests are in tests/shardkv/standby/, and the stories with two clusters in tests/simulation/scenarios/standbys.py.
"""
