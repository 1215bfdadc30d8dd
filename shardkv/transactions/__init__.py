"""The caller's side of transactions, without I/O: shared by both clients, `Engine` and the scripts of a router.

    buffered_write   a write that waits for the commit, and the row that it leaves
    footprint        what an attempt has read and written, and its limits
    attempt          the operations of one run of the function
    retries          the attempts of one call
    backend          what an attempt needs from a store; `cluster` provides that with requests to a cluster
    aio, blocking    `AsyncTransaction` and `Transaction`, which users see

An operation is a generator, `Steps`: it yields requests, and gets their answers or errors from a driver.
"""
