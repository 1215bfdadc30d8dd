"""Admission control: the queues and memory budgets of a server. shardkv/transport/OVERLOAD.md has the rules.

In the order in which a request meets them:

    socket_buffers                    bounds the kernel's buffers for each client
    frame_gate                        a large frame waits for memory before it is read
    open_requests, open_request       the slots and deadlines of one connection; one request, and how it waits
    load_limits                       the limits of the whole process; late frames and stalled peers
    waiting_room, wait_queue          a request waits until it can start, or is refused before its deadline
    stages                            how much work the service takes at a time
    open_watches                      watches, which wait on purpose
    reply_queue                       a large reply leaves piece by piece, or moves to a file

They share:

    memory_budget, connection_memory  the memory for large requests and replies, and one connection's part of it
    fair_queue                        the order in which callers are served

Invariant: nothing here imports the server. A connection is known only by the protocols `AdmittedConnection`,
`MemoryUser` and `GatedConnection`.

The tests are in tests/shardkv/transport/serving/admission/.
"""
