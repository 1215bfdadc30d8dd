"""What shard changes, replication and backups share on a running node.

node_context    the node's store, files and views, and ways to wait for them
resolver        the newest topology; sends transactions until their outcome is known
pacing          the rate limit and progress of a transfer
clock_shift     compares the clocks of two nodes, so that the TTLs of an only copy survive its move
budgets         lets memtables, cache and scrub grow with the data, within the node's memory
fence_limit     for how long a change may block a shard
disk_use        what its files take on the disk, by kind
slowdowns       missing kernels, and a file system on which reads block
failpoints      named steps at which tests stop the process
"""
