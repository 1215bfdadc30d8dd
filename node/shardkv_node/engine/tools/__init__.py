"""Offline tools: inspect, verify, repair and compact a store that no process has open. See docs/store-tools.md.

    dump, verify, repair, compact     one for each tool
    store_paths, inventory, walk_log  find a store, list what is left of it, and read a damaged log

A running store loads none of this. The commands are in `shardkv_node.offline`.
"""
