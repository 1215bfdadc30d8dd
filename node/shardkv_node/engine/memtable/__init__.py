"""Memtables: the latest rows of each tablet, in memory.

    memtable, cells  the map, and the packed form of a row
    key_runs         sorts its keys for scans, in short steps
    view             a snapshot of a memtable that is still being written to

Invariant: keys are never removed. A delete is a row too, since it must hide older rows in the SSTables.
"""
