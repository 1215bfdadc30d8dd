"""Watches on a node: reads the histories of its shards, holds waiting calls, and does the maintenance.

WATCH.md has the design and the rules, and says how to change one. The engine records the history, in
../engine/writes/history.py.

    service, call             accept a WATCH call, and run it
    reader, waiting, replies  read its pages; wait for a change; send the reply
    history_manager, history_maintainer
                              the maintenance of all histories, and of one
    expiries, thinning        turn timers into events; take unneeded changes out of old change rows
    pruning                   deletes the inherited change rows that belong to the other half of a split
    open_ranges               keeps the ranges of lasting watches recorded, without writes
    retention_holds           keep changes for `backup follow` until it has stored them
    history_io, rate_limiter  how the maintenance scans and writes, and how much time it may take
    history_sizes, listing    the sizes of the histories, for their limit and for `cluster history`
    invariants                checks a history against its rows, for the simulation
    span_set                  a union of key ranges

Invariant: a cursor moves only past changes that were delivered or do not concern it. If that is impossible, it expires.
"""
