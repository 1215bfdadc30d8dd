"""What a layer, such as tables or queues, needs from a client, an engine or a transaction.

    aio, blocking   the protocols that a layer is written against
    coroutines      detects a missing `await` in a transaction
    views           access to stored bytes, whatever codec the program uses

A layer is written once, for asyncio; `python -m tests.make_client` generates its blocking twin, which serves both
`Client` and `Engine`. It imports neither the clients nor the transactions, because they import it.
"""
