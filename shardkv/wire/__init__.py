"""The wire protocol, without I/O: frames, the handshake, requests and replies. PROTOCOL.md is the specification.

    frames           the kinds of frames. Reads and writes have their own; everything else is a *call*
    messages         `Op`, the operations of calls, and their payloads
    transactions, watch, history, snapshot, backup, lock_turns, redis, sizes, hot_keys, scan_many, partitions, clients
                     more payloads, by subject
    amounts, appends the bounds of an addition, and the keys of a log, in a commit
    operations       the right, the label and the kind of work of each operation
    access_scope     the keys and shards that a call names
    hello            the handshake
    checks           validates keys, values and ranges
    barrier_timeouts
                     how long a barrier may hold writes
    blocked_errors   the refusals that ask for a retry in a frame of its own
    index_lookups    limits and merges the rows that the values of a page name
    rows, spans      split and join frames; arithmetic of ranges

Invariants: a decoder returns only the declared types, with bounded lengths. Numbers are never reused. New fields go to
the end, with a default, because two releases talk to each other during an upgrade.

A new operation needs a number in `Op`, its description in operations.py, a handler in the service.py of the node
or the router, and its entry in PROTOCOL.md, which tests/shardkv/wire/test_protocol_document.py compares with the code.
"""
