"""The replication log of a node, which stands in front of its engine. It knows shards and positions, but no peers.

    records           the stored format
    chain             the batches of one shard that are logged but not applied
    segments          the files
    storage           the chains, the files and the engine together
    recovery          reads the log after a start
    catch_up_reader   reads it for a follower that is behind

Invariant: the engine receives a batch only once it is committed, and synced in this log.

The tests are in tests/node/replication/test_log.py, with a golden copy of the format beside it.
"""
