"""What the files of a node take on its disk, by kind."""

from shardkv_node.engine.store import Store


def disk_use(store: Store, replication_log_bytes: int) -> dict[str, int]:
    """Return the fields of the node's report, which are also its metrics. A file that shards share counts once."""
    return {
        "disk_data_bytes": store.catalog.data_totals.size_bytes,
        "disk_log_bytes": store.log_bytes + replication_log_bytes,
        "disk_history_bytes": store.catalog.hidden_totals.size_bytes,
    }
