"""What both clients decide, without I/O. `aio` and `blocking` only move the bytes and wait.

    connection_settings          where a client connects, and as whom
    arguments                    the checks of what users pass
    default_clients              redirects the clients without an address during a test
    url_options                  the arguments that a URL can have
    cluster_bond, cluster_folder which cluster it accepts there
    requests                     turns an operation into calls, and their results into what users get
    calls, outcome               the state of one call, and what a reply or a lost connection means for it
    atomic_batch                 when a batch is a plain write, and when a transaction
    retries, connecting          when a call is sent again; deadlines, and the errors of a failed connect
    long_task_retry              lets the calls of a restore outlast an overload
    direct, direct_page          the calls that bypass the router
    scan, range_delete, partial  operations that take several requests, and results that lack shards
    scan_many                    many ranges in one request
    partitions, locator          parts of a range for other processes, and their way to the cluster
    watch, watch_groups, watch_cursor, watch_state
                                 watches; the node's watch/WATCH.md has the rules
    tracing, spans               OpenTelemetry; aio/traced.py gives the calls their spans
    transaction_calls, nested_calls, snapshot_calls, lock_positions
                                 the calls of transactions, snapshots and locks

Invariant: a write that may have been applied is retried only with its write id. Without an answer or a final refusal,
it ends in OutcomeUnknown.

Put a decision here, not in a transport, so that both clients share it and a test needs no socket. See
tests/shardkv/client/test_calls.py.
"""
