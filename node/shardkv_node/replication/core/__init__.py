"""The replication protocol of a node as state machines. All effects go through a `Host` and a `Storage`."""
