"""The I/O layer of the wire protocol: channels, which reconnect automatically, and a server.

    channel, dial                 a connection that reconnects, and how it is opened
    staggered_connect             when to try the next address while earlier ones have not answered
    single_call                   one request on a connection of its own
    scan_throttle                 a router keeps back what an overloaded node would only refuse
    port_states                   whether the ports of a machine can be reached
    tls, tls_transport            encryption
    certificate_check             whether clients will accept a certificate
    security, passwords           rights, password hashes, the creation of certificates; checking logins
    old_access                    the address and socket that a router keeps after an adoption
    refusal_log                   logs the peers that a server turns away
    address, outbox, loop         addresses, writing frames, and the event loop
    serving                       the server. Nothing else here imports it

OVERLOAD.md has the rules for overload, in servers and in clients.

Invariants: no peer can make a server's memory grow without bound. A request that was sent but not answered ends in
OutcomeUnknown; the caller decides whether to retry.

The tests are in tests/shardkv/transport/.
"""
