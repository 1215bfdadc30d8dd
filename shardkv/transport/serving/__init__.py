"""The server of nodes, routers and metadata processes. Each file imports only from those below it.

    server                        accepts connections, and passes their requests to a service
    tls_listener                  accepts connections on a port with TLS
    frame_connection              one connection that speaks the wire protocol
    server_connection             one connection in any protocol; `OpenRequest`, which a service gets for each request
    server_view                   the server, as a connection sees it
    guard                         what a peer may do
    meter, slow_log, client_list  what the server reports about itself and its clients
    connection_view               a connection, as the guard and those reports see it
    server_handshake, usage       who the peer is, and how busy
    probe, systemd, socket_file   health checks, and the file of a Unix socket
    admission                     the queues and memory budgets: when a request starts, and what is refused

The tests are in tests/shardkv/transport/serving/.
"""
