"""The contract between the layers (tables, queues, topics, logs, locks) and the stores and transactions below them.

    aio, blocking      the methods that a layer may call
    keywords           the keyword arguments that their overloads share
    contexts           what a store or a transaction declares that it can do, and the state that it keeps for layers
    views              access to stored bytes, whatever codec the program uses
    coroutines         detects a missing `await` in a transaction
    awaitable_context  allows both `async with db.snapshot()` and `await db.snapshot()`
    owners             what a layer tells the tools that write or delete plain keys
    traced_call        the span that covers the current code, or that keeps background work silent

A layer uses nothing else of a store, and never guesses its kind from its methods. To give layers a new capability, add
it to a context, with a default that means "absent", and set it where the clients and the engine create theirs.

Tables and queues are written once, for asyncio; `python -m tests.make_client` generates their blocking twins, which
serve both `Client` and `Engine`. A layer imports neither the clients nor the transactions, because they import it.

The tests are in tests/shardkv/test_layers.py.
"""
