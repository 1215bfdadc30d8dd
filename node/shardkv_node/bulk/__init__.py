"""Bulk loads: builds the tables of a keyspace outside the cluster, as a backup that the cluster then restores.

    loading   `bulk_load`: checks the cluster, runs the tasks, and restores the result
    failures  what a failed load removes, and what it advises
    build     the tasks, and their rules
    shape     the number of shards, and their first keys
    spills    the files in which rows pass from one task to the next
    sorting   rows to tables, in bounded memory

It is part of the node's package because it needs the engine. No node runs it.

The tests are tests/node/test_bulk.py and tests/shardkv/cli/test_import_bulk.py. The simulation has loads too.
"""

from shardkv_node.bulk.loading import BulkLoaded, bulk_load

__all__ = ["BulkLoaded", "bulk_load"]
