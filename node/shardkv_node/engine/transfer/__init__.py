"""Tablets on their way from one store to another.

    outgoing, memtable_dump  pin a tablet, and read the rows that it has only in memory
    pin_manifest             lists its tables
    staging, incoming        receive those files, and install them as a tablet
    committed                writes the rows that replication has committed

Invariants: rows keep their versions. A tablet is installed completely, or not at all.
"""
