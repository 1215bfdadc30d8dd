"""The client library.

    core       what both clients decide, without I/O
    aio        `AsyncClient`
    blocking   `Client`

In the core, arguments.py checks and converts arguments, requests.py builds calls from them, calls.py decides what may
be retried, retries.py decides when, and scan.py plans the pages of a scan.

The loggers have the names of the first releases, such as `shardkv.client.watch`, because programs configure them.
"""
