"""Keeps the replicas of each shard equal, and replaces a primary that fails.

REPLICATION.md has the design and the rules, and says how to change one.

    log                              the replication log: its format, recovery and reader, and the batches that wait for
                                     the engine
    core                             the protocol, without I/O or clocks: primary, follower, takeover, and the ISR
    host, links                      carry out what the protocol decides; the connections to other nodes
    spilled_groups                   keeps large groups out of the memory of a small follower
    tablet_source, download, refill  send the whole tablet of a shard; fetch it; install it
    replication                      connects all of this to the node's event loop, store and topology
    follower_lag                     what each node that is behind has missed
    retention, log_holds             how much of the log is kept for other replicas, and for copies in progress
    consistency_check, copy_check    `cluster verify`; the check of the copies that stay when others are deleted
    offline                          serves the tools for a stopped node

Invariants: every member of the ISR has every acknowledged write. The engine receives only committed rows.
"""
