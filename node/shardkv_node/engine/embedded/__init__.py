"""The embedded engine: an ordered map for the threads of a program. See docs/embedded.md.

    engine                    `Engine`, which is public: opening, closing, and the start of layers and transactions
    reader, writer            its reads and snapshots; its writes
    maintenance               its `flush`, `compact` and `stats`
    group_commit, fast_path   writes of several threads that share a sync; single puts without a group
    transactions, reservations
                              transactions and locks
    expiry_guard              protects short steps from an expiry

Invariant: the `Store` has no locks, so it is used only under the engine's mutex. Only gets work without it.
"""
