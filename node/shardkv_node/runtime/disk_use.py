"""What the files of a node take on its disk, by kind."""

from __future__ import annotations

from shardkv_node.engine.store import Store


def disk_use(store: Store, replication_log_bytes: int) -> dict[str, int]:
    """Return the fields of the node's report, which are also its metrics. A file that shards share counts once."""
    data: dict[str, int] = {}
    hidden: dict[str, int] = {}
    for tablet in store.catalog.tablets.values():
        sizes = hidden if tablet.records_of else data
        sizes.update((table.meta.file_name, table.meta.size) for table in tablet.tables())
    return {
        "disk_data_bytes": sum(data.values()),
        "disk_log_bytes": store.log_bytes + replication_log_bytes,
        "disk_history_bytes": sum(hidden.values()),
    }
