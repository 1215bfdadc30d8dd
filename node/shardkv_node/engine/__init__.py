"""The storage engine of a node: an LSM store that can also be embedded. ENGINE.md explains how it works.

    from shardkv_node.engine import Engine

`Engine` is imported on first use, so that worker processes do not load it.

Start with store.py, which lists the parts of a `Store` and the files beside it. The packages, from the bottom up:

    files, rows            access to the disk; runs of rows, and their merges
    log, memtable, tables  the three places where a row can be
    tablets, manifest      the data of one shard; the list of all files, and recovery
    writes, compaction     sequence and apply writes; flush and merge tables
    split_merge, transfer  split and merge tablets; send them to another store
    embedded, tools        `Engine`, for the threads of a program; offline tools

Invariants: a row is logged before it is applied. A file is deleted only after the manifest has durably dropped it.
After a failed write or sync of the log or manifest, the store is read-only until it is reopened.

The tests mirror this tree in tests/node/engine/. A new operation joins test_model.py there, and a new step on the disk
test_crash.py.
"""

lazy from shardkv_node.engine.embedded.engine import Engine

__all__ = ["Engine"]
