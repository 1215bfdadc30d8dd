"""Splits and merges of tablets. `shardkv_node.shard_changes` decides when.

    splitter        checks a request, and starts the work
    rewrite         creates the new tablets while writes continue
    range_drop      creates a tablet without a range of keys
    ingest_behind   creates a tablet with saved rows under the current ones
    deleted_ranges  finds the saved keys that it must leave out
    final_flush     flushes the fenced sources from memory
    dedupe_merge    merges the hidden tablets

Invariants: whatever happens, the sources are unchanged or the new tablets are active. Rows keep their versions.
"""
