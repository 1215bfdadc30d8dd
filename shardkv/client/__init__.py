"""The client library.

    core      what both clients decide, without I/O
    aio       `AsyncClient`
    blocking  `Client`; its public methods are generated from those of `AsyncClient`

A method of a client checks its arguments and builds a *call* (core/requests.py). The runner sends the call over the
transport until it has a result, and core/calls.py decides what each reply means. JOURNEYS.md follows a put.

Invariants: an invalid operation sends nothing. A write is retried only if that cannot apply it twice. Every request
ends by its deadline.

To add a method or an option that the servers already support:

  1. Build its call in core/requests.py, and add the method to aio/client.py, or to the part for its subject.
     List it in aio/traced.py.
  2. Run `python -m tests.make_client`. Never edit a generated file.
  3. Test it in tests/shardkv/client/, add an operation to tests/model/, and run `python -m tests.make_reference`.

A new operation, such as `scan_many`, also needs:

  4. Its payloads, its description and its handlers on node and router: see shardkv/wire/__init__.py. List it in
     tests/security/test_every_right.py.
  5. A `ClientCall` in core/, with `request_to_node` if it can bypass the routers. The previous release answers
     it with UnknownOperation: advise an upgrade instead of imitating it.
  6. In snapshots: aio/snapshot.py, core/snapshot_calls.py, the router's snapshots.py and the node's snapshots/reads.py.
  7. In transactions: aio.py, attempt.py and the backends of shardkv/transactions/, and core/transaction_calls.py.
  8. The same method in the embedded engine, and a workload in tests/simulation/.

The loggers have fixed names, such as `shardkv.client.watch`, because programs configure them.
"""
