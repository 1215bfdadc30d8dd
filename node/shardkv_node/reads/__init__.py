"""The way of a read through a node: the gate that it must pass, its rows, and calls that take many steps.

    row_reads   builds the answer from the store
    cold_gets   fetches the rows of a READ that needs the disk
    warming     loads the filters and packed indexes of a large store in the background
    index_lookups
                adds the rows that the values of a page name
    read_watermarks
                tells a transaction since when its rows are unchanged
    read_confirmation  holds the answer until it is safe to send
    long_calls  runs scans, counts and deletes of ranges in short steps, between other requests
    many_scans  reads a page of each of many ranges
    hash_scans  counts the time of scans that read all shards, for the status
    split_keys  divides a range into partitions of similar size
    mover       reads the first rows of a range, and has them written under other keys

Before these, ../service.py checks the route, and waits for the locks of transactions.

Invariant: the answer to a read, scan or count leaves through the `ReadGate`. Otherwise a primary that was replaced
could answer with old values (P7 in ../replication/REPLICATION.md). The exception is a read that a transaction checks
afterwards (T15). Transactions, snapshots and watches confirm their own replies, without the gate.

See test_read_gate.py and test_taking_turns.py in tests/node/.
"""
