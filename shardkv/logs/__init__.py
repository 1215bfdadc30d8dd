"""Named logs: a thin layer on `append`, whose bare prefixes are easy to misuse.

    format    what is stored, and why
    entries   what reads and appends return
    ownership which keys a log owns, for imports, restores and deletes of ranges
    aio       the public classes, the choice of a generation, and the methods that they use of a client;
              `python -m tests.make_client` generates their twins in `blocking`

Invariants: the positions of a log rise with its commits, also after an import. A read returns the entries that follow
its position without a gap, or raises EntriesTrimmed.

The tests are in tests/shardkv/logs, and in shop.py and log_ledger.py of tests/simulation/workloads.
"""
