"""The replication log of a node, which stands in front of its engine. It knows shards and positions, but no peers."""
