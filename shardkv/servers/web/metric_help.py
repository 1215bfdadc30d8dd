"""The help text of each metric, by its name without `shardkv_`. docs/metrics.md is generated from this file."""

PROCESSES = {
    "up": "1 if the process answered within a second.",
    "loop_lag_seconds": "Histogram of how late a regular timer on the event loop fires.",
    "process_cpu_seconds_total": "CPU time, without a node's flush and compaction workers.",
    "process_resident_memory_bytes": "Memory, without a node's flush and compaction workers.",
    "process_start_time_seconds": "Start of the process, since 1970.",
    "connections": "Open connections to the process.",
    "metadata_transactions_total": "Transactions that a metadata process has sent to its store.",
}

ROUTERS_AND_NODES = {
    "request_duration_seconds": (
        "Histogram of the time until a request is answered, by `operation`: get, put, delete, incr, expire, pop, "
        "batch (several kinds of writes), scan, count or delete_range."
    ),
    "rows_total": "Keys named in requests, by `operation`; 0 for operations on ranges.",
    "errors_total": (
        "Requests that failed in whole or in part, by `code`. Includes errors that are retried, such as stale_epoch. "
        "The page, dashboard and alerts leave out condition_failed and transaction_conflict."
    ),
    "overloaded": "1 if the process has refused requests in the last 15 s that it could not finish in time.",
    "short_of_memory": "1 if the process has less memory than its options need, or calls have just waited for memory.",
    "parked_requests": "Requests that wait in a router for an unavailable shard.",
    "watches": "Watches that wait for changes, counted once for each node that they use.",
    "history_bytes": "Changes that are kept for watches, in all replicas on the node.",
}

NODES = {
    "node_slow": "1 if the status of the cluster calls the node slow.",
    "node_disk_problem": "1 if the disk of the node is full or slow.",
    "node_shards": "Shards that the node serves.",
    "node_data_bytes": "Keys and values in all copies on the node, before compression.",
    "sync_duration_seconds": "Histogram of the duration of syncs of the log.",
    "commit_groups_total": "Groups of writes that were logged together.",
    "disk_reads_total": "Pieces of tables that were fetched because the page cache lacked them.",
    "write_stalls_total": "Times that writes stopped for flushes or compactions.",
    "write_stall_seconds_total": "Time for which writes were stopped.",
    "write_delay_seconds_total": "Time by which writes were slowed down for compactions.",
    "flushes_total": "Flushes of memtables.",
    "flush_bytes_total": "Bytes of flushes.",
    "compactions_total": "Compactions.",
    "compaction_bytes_total": "Bytes of compactions.",
    "background_failures_total": "Failed flushes and compactions.",
    "cache_hits_total": "Lookups of a block that the cache answered.",
    "cache_misses_total": "Lookups of a block that missed the cache.",
    "row_cache_hits_total": "Lookups of a key that found its row in the cache.",
    "row_cache_misses_total": "Lookups of a key that read its row from a table.",
    "filter_rejections_total": "Tables that a lookup skipped because their filter rejected the key.",
    "filter_false_positives_total": "Tables that a lookup searched in vain because their filter passed the key.",
    "blocks_read_total": "Data blocks that gets and scans read from the page cache or the disk.",
    "table_read_bytes_total": "Bytes of data blocks, indexes and filters that gets and scans read.",
    "rows_decoded_total": "Rows that gets and scans decoded from blocks.",
    "cache_bytes": "Memory of the cache.",
    "memtable_bytes": "Memory of the active memtables.",
    "cache_limit_bytes": "Limit of the cache, which grows with the data.",
    "memtable_limit_bytes": "Limit of the active memtables, which grows with the data.",
    "transaction_commits_total": "Committed transactions whose home shard is on this node.",
    "transaction_commits_across_shards_total": "Committed transactions that had several shards.",
    "transaction_conflicts_total": (
        "Commits refused for a conflict. Attempts repeated before their commit are not counted."
    ),
    "transaction_locks": "Locks that transactions hold in the shards of this node.",
    "transaction_oldest_lock_seconds": "Age of the oldest lock. A lock that lasts is waiting for an unavailable shard.",
    "open_snapshots": "Snapshots of clients that this node has pinned.",
    "open_snapshot_bytes": "Memtables that snapshots of clients keep in memory.",
    "evicted_keys_total": "Keys that the node has evicted, by `keyspace`.",
    "tables": "Table files, by `level`.",
    "table_bytes": "Size of the table files, by `level`.",
    "disk_free_bytes": "Free space in the file system of the node.",
    "disk_size_bytes": "Size of the file system of the node.",
    "disk_data_bytes": "Files with the keys and values of the node.",
    "disk_log_bytes": "The write-ahead log and the replication log of the node.",
    "disk_snapshot_bytes": "Files that are kept only for open snapshots.",
    "disk_history_bytes": "Files with the history for watches, write ids and transactions.",
    "corrupt_tables": "Tables in which the background check found damage.",
    "store_failed": "1 if the store refuses writes after a failure of its disk.",
    "replica_lag_seconds": "Lag of the follower that is furthest behind this primary, in seconds.",
    "replica_lag_batches": "Lag of the follower that is furthest behind this primary, in batches of writes.",
    "leased_reads_total": "Read requests for replicated shards that a read lease has served.",
    "confirmed_reads_total": "Read requests for replicated shards that needed a round trip to the followers.",
    "failovers_total": "Shards that this node took over from a failed primary.",
    "handovers_total": "Planned changes of a primary.",
    "in_sync_removals_total": "Replicas that were removed from an in-sync set.",
    "in_sync_additions_total": "Replicas that joined an in-sync set.",
    "replica_snapshots_total": "Whole copies of a shard that replicas needed.",
    "replication_log_bytes": "Recent writes that are kept for followers.",
    "repair_done_bytes": "Data that the node has fetched in its current repair.",
    "repair_remaining_bytes": "Data that the node still has to fetch in its current repair.",
    "repair_bytes_per_second": "Recent transfer rate of the repair.",
    "repair_remaining_seconds": "Estimated time left of the repair; absent if it does not advance.",
}

CLUSTER = {
    "metadata_up": (
        "1 if a metadata process answers and reaches its store. If none answers, the other metrics of the cluster are"
        " missing, as are those that start with `node_`."
    ),
    "verdict": "1 for the `state` that the status page and `cluster status` show: serving, degraded, refusing writes, "
    "outage or unreachable.",
    "finding": "1 for each finding of `cluster status`, by `code`, `severity` and `subject`. `step` is the first step "
    "that it advises, if any.",
    "shards": "Shards of all keyspaces, by `state`: healthy, under_replicated or unavailable.",
    "machine_loss_survived": "1 if the loss of any one machine is survived, by `keyspaces`: all, or replicated. A "
    "cluster on one machine does not have it.",
    "keyspace_max_bytes": "Maximum size of each `keyspace` that has one, with the label `when_full`.",
    "keyspace_used_bytes": "Live keys and values of each `keyspace` that has a maximum size.",
    "jobs": "Unfinished jobs, by `state`.",
    "jobs_waiting": "Jobs that report a problem.",
    "job_done_bytes": "Data that unfinished jobs have moved.",
    "job_remaining_bytes": "Data that jobs still have to move.",
    "job_bytes_per_second": "Recent transfer rate of all jobs.",
    "job_remaining_seconds": "Longest estimated time left of a job; absent if none advances.",
    "last_backup_age_seconds": (
        "Age of the data in the newest complete backup. It is missing until the first backup, so its alert cannot "
        "fire before that."
    ),
    "last_backup_damaged": "1 if `backup verify --repair` has found that the newest backup cannot be restored.",
    "backup_follow_lag_seconds": "How far `backup follow` is behind, accurate to a minute; missing until it has run.",
    "role": "1 for the `role`: writable, standby, frozen, superseded or rehearsal; missing if it was never read-only.",
    "standby_lag_seconds": "Age of the data of a standby; missing until its first copy is complete.",
    "standby_lag_unknown": "1 if a standby cannot tell the age of its data, so that its lag may be too low.",
    "standby_expired_early": "Keyspaces in which a standby has expired keys too early, since its clock was ahead.",
    "standby_paused": "1 if a standby keeps its data, because its source was emptied or has another history now.",
    "other_writable_sites": "Other sites that take writes beside this one, or may.",
    "untold_sources": "Sources that this promoted standby has not notified of its promotion.",
    "certificate_expiry_timestamp_seconds": "With TLS, the earliest expiry in the certificate chain of each `process`.",
}

QUEUES = {
    "queue_jobs": "Jobs of the queue, by `state`: ready, running or dead.",
    "queue_delayed_jobs": "Jobs that are not due yet, including those that wait for a retry.",
    "queue_retrying_jobs": "Jobs that have failed and wait for a retry, among the first 1,000 delayed ones.",
    "queue_oldest_wait_seconds": "Longest wait of a job for a worker.",
    "queue_capped": "1 if a figure of the queue is only a lower bound.",
    "queue_up": "1 if the queue could be read. Otherwise it has no other series.",
    "queue_survey_age_seconds": "Age of the figures of the queues.",
    "queue_survey_capped": "1 if a limit ended the search for queues.",
    "queue_survey_failed": "1 if a keyspace or a queue could not be read.",
}

GROUPS = {
    "Every process": PROCESSES,
    "Routers and nodes": ROUTERS_AND_NODES,
    "Nodes": NODES,
    "The cluster": CLUSTER,
    "Queues": QUEUES,
}
HELP = {name: text for group in GROUPS.values() for name, text in group.items()}

NOTES = """
## How requests are counted

A batch counts as one request, and so does each page of a scan. If a client or router combines several calls in one
frame, each key counts as a request, and combined writes of different kinds count as `batch`.

## What latency includes

A router or node times a request from reading it to answering it. Time in the client, and the way back to the client,
are not included. The way from the client counts only if it was unusually slow: if the sender's timestamp shows that a
request took over 50 ms longer to arrive than is usual on its connection, that delay is added. The two clocks need not
agree for this. Percentiles are estimated from buckets between 25 µs and 10 s.

## When a node counts as slow

Either of these holds for about the last 15 seconds:

- Its process was paused for at least a second. The pauses must also add up to half of the time, or to three times the
  median of the other nodes. This check needs no requests.
- At least five requests took over 100 ms, and its p99 is both over 100 ms and three times the median of the other
  nodes.

## Processes that do not answer

The web process queries all processes at once, and reuses their answers for a second. A process that does not answer
within a second has `shardkv_up 0` and no other series. While the metadata processes are down, the last known processes
are still reported.

## How queues are counted

A scrape or an open page starts a *survey* in the background, if the last one ended at least 10 seconds ago, and gets
the result of the last one. So the first scrape has no queues, and later figures are about one scrape interval old. The
page marks them as stale after a minute. A survey reads only keys. Its scans go through a router, and count in the
metrics of requests.

- A survey covers up to 100 keyspaces, `default` first, and 100 queues in all, found with 500 scans. Beyond that,
  `queue_survey_capped` is 1.
- It counts up to 10,000 jobs of each state in a queue; with over 10 queues, 100,000 divided by their number. For the
  oldest wait, it checks 8 priorities beyond those of the counted jobs. Beyond these limits, the page shows `≥`, and
  `queue_capped` is 1.

[`shardkv queue`](cli-queue.md) has no such limits.

If a shard is unavailable, its queues show `unknown` and have `queue_up 0`, and `queue_survey_failed` is 1. Those that
the previous survey did not find are missing.

If the cluster requires users, a viewer sees the name of a queue only with the right `read` on its keys, for example on
the prefix `queue:`. That right also lets the user read payloads. The other queues of each keyspace are added up in one
row, with an empty label `queue`, so the alerts work with `monitor` alone. This row is unknown if one of its queues is.
In names, backslashes and unprintable characters are escaped as in Python.
"""
"""How the figures are measured, as Markdown for the end of the generated page."""
