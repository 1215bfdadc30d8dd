"""`Client` and its connections.

    client, client_*, runner, snapshot, table_client
                                    generated from their twins in `aio`: change those, and run
                                    `python -m tests.make_client`
    transport                       sends calls to routers and nodes
    pages                           turns the pages of a partition into rows
    client_cache                    the clients of a process that runs tasks
    fast_path                       a plain get without a `ClientCall`
    connection_pool, connection     connections that one thread uses at a time
    shared_connection, green_slots  what a thread, or a green thread, does if none is free
    dialer, sockets, tls_socket     open a connection
    watch, threads                  the loop of a `Watch`; the background threads

Invariants: a pooled connection is closed after any failure, so a late reply never answers another request. A forked
child never uses the connections of its parent.

The tests are in tests/shardkv/client/; those of forks are in tests/surroundings/.
"""
