"""The replication protocol of a node as state machines. All effects go through a `Host` and a `Storage`.

    replicator              the whole protocol as one object: views, messages and ticks go in
    state, messages         what its parts share, and what nodes send each other
    primary, shipping       commit batches and confirm reads; send batches and heartbeats
    follower                answers them
    membership              takes shards over, hands them over, and changes the ISR
    rollback_detection      finds replicas that have forgotten writes
    disk_watch, link_watch  find sick disks and slow peers
    clocks, read_leases     keep expiry clocks together; answer reads without a round trip

Nothing here does I/O or reads a clock, so tests/node/replication/ can run it on a simulated network and disk. The rules
are in ../REPLICATION.md.
"""
