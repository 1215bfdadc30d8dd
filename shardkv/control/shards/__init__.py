"""The rules for one shard: its replicas, its changes, and what a node does with its tablets."""
