"""`shardkv web`: a read-only status page and Prometheus metrics for a whole cluster. See docs/monitoring.md."""
