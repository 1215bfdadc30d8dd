"""Claims on the keys of served shards: locks, cuts, reservations, and the plain requests that wait for them.

`queue.py` has the rules without I/O, `table.py` applies them on the event loop. See ../transactions/TRANSACTIONS.md.
"""
