"""Locks that all programs of a keyspace share, built on conditional writes.

A lock is an ordinary key with a TTL, and its version is the fencing number. It has nothing to do with the locks that a
node takes for a transaction.

    lock            `Lock` and `AsyncLock`
    waiting         one call of `acquire`
    calls           runs logic that is written once, as a generator, in blocking and in asyncio programs
    queues          the order of the waiters, which a node or an engine keeps in memory
    alarms          starts an automatic extension only if the lock is held for that long
    owner_lifetime  for how long a lock is extended automatically
    blocks          detects a caller that would wait for its own lock

Invariants: only the holder deletes or extends the key. The order of waiters is advice, and safety never depends on it.

The tests are in tests/shardkv/locks/, and the removals in tests/simulation/removals/locks.py.
"""
