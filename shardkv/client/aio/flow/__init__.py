"""Flow control of `AsyncClient`: a burst of calls waits in the client, unsent, and not in a server.

    window             limits the unanswered bytes of requests that are alike, and keeps the others in a queue
    windows            which window a request needs; the order of reservations that clash
    permit             a window's permission to send one request
    task_age           which tasks a closed queue refuses
    queued_call, queued_requests, queued_transaction
                       the way of a batch, page, count or transaction through the windows

The rules are O14 to O19 of shardkv/transport/OVERLOAD.md. The tests are in tests/shardkv/client/flow/, and in
tests/simulation/scenarios/windows.py.
"""
