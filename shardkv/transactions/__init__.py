"""The caller's side of transactions, without I/O: shared by both clients, `Engine` and the scripts of a router.

The protocol and its rules, which have the letter T, are in node/shardkv_node/transactions/TRANSACTIONS.md.

    aio, blocking              `AsyncTransaction`, and `Transaction`, which `python -m tests.make_client` generates from
                               it
    aio_loop, blocking_loop    run the function or block, once in each attempt
    arguments                  converts what the function passes and gets
    retries, reports           the attempts of one call, and what a program learns of them
    attempt                    the operations of one run of the function
    concurrent_calls, write_buffer_snapshot
                               what calls see of each other, if tasks or threads share an attempt
    footprint, buffered_write  what an attempt has read and written, and its limits
    logs                       the entries that it appends
    backend                    what an attempt needs from a store
    cluster, reads             provide that with requests to a cluster
    read_watermarks, reserved_rows, pinned_rows
                               three ways to read without checking again (T22, T23, T24)
    unawaited_calls, inner_writes
                               catch common mistakes in a function
    generator_retry_check      reports the conflict of a block that cannot repeat

An operation is a generator, `TransactionSteps`: it yields requests, and gets their answers or errors from a driver.

Invariants: the function sees one moment, even in an attempt that fails. An attempt that met a conflict is repeated or
raises, whatever the function did with the error.

A new operation goes into attempt.py and aio.py. Test it in tests/shardkv/transactions/, and add it to
tests/model/transaction_operations.py and to the calls of tests/shardkv/transactions/test_concurrent_calls.py.
"""
