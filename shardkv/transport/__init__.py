"""The I/O layer of the wire protocol: a server, and channels, which reconnect automatically.

Incoming connections:

    server                        accepts connections, and passes their requests to a service
    server_connection, frame_connection
                                  one connection, in any protocol and in ours
    server_handshake, guard, passwords
                                  who the peer is, and what it may do
    old_access                    the address and socket that a router keeps after an adoption
    open_request                  what a service gets for each request, and how that waits
    admission, open_requests, waiting_calls, turns
                                  limits, deadlines and fairness
    memory_budget, connection_memory, frame_gate, reply_queue, socket_buffers
                                  room for large requests and replies
    waiting_room, waiting_line, stages
                                  when a request starts, and what is refused under overload
    meter, slow_log, refusal_log  what the server reports about itself
    client_list, usage            its clients, and how busy each is
    probe, systemd, socket_file   health checks, and the file of a Unix socket

Outgoing connections, and what both directions share:

    channel, dial, overlap        a connection that reconnects, and how it is opened
    restraint                     keeps back what an overloaded node would only refuse
    single_call                   one request on a connection of its own
    port_states                   whether the ports of a machine can be reached
    tls, tls_transport, chains    encryption and certificates
    security                      rights, password hashes, and the creation of certificates
    address, outbox, loop         addresses, writing frames, and the event loop

Invariants: no peer can make a server's memory grow without bound. A request that was sent but not answered ends in
OutcomeUnknown; the caller decides whether to retry.

The tests are in tests/shardkv/transport/.
"""
