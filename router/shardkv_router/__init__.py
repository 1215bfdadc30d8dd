"""The router program: sends the requests of clients to the nodes that own the shards, and combines the answers.

    __main__, process                start, register and drain
    service                          passes each request to one of the next files
    new_keyspaces                    holds the requests for an unknown keyspace until the topology is current
    forwarding, client_request       reads and writes, until each row is answered
    combining                        joins the requests of several connections
    bulk_writes, bulk_window         limit the bulk writes to each node
    read_credits                     limits the reads of one client that are in flight to a slow node
    scanner, ranges                  the pages of a scan; counts and deletes of ranges
    page_memory                      memory for the pages that nodes send
    claims, snapshots, watching      the router's part in transactions, snapshots and watches
    pins, range_partitions           where a snapshot is read; the partitions of a range
    node_calls, retry                the channels to the nodes, and when a request is retried
    isolation_detector               sends clients to other routers once this one has lost the cluster
    write_ids                        make the retry of a write safe if its client sent no id
    client_liveness                  when the writes of such a client are dropped, after it has disconnected
    key_counts, cached_value, hot_keys, old_access_log
                                     figures for monitoring
    clients                          lists and disconnects the clients of all servers
    protocols                        Redis and JSON lines

Invariants: a router keeps no data, so any router can serve the next request. Each row is answered exactly once. A write
that may have been applied is retried only with its write id.

Clients also send requests directly to the nodes, so a check that protects data belongs in the node. The tests are in
tests/router/.
"""
