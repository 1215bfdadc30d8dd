"""Watches on a node: reads the histories of its shards, holds waiting calls, and does the upkeep. See WATCH.md."""
