"""The node's side of transactions. TRANSACTIONS.md has the protocol and its rules, and says how to change one.

    service                        passes each request to one of the next files
    locking                        locks the keys of a participant, and checks what it has read
    home                           coordinates a commit
    commutative_adds               lets homes add to one key at the same time
    appends                        gives the entries of a log their keys
    early_lock_release             keeps the keys of a commit locked whose other shards have stored nothing
    participants                   the side of the other shards: PREPARE, FINISH and ASK
    shards, record_format          the unfinished transactions of a shard, in memory and in its hidden rows
    leased_claims, reserved_reads  the checks and reservations of clients
    peers, slow_peers              the calls to other nodes, and how long to wait for them
    offline                        finds unfinished transactions for `store inspect`

The queues of claims are in ../writes/claims/, and the caller's side is `shardkv.transactions`.

Invariants: one write at the home decides a commit. A prepared participant stays locked, through restarts and failovers,
until it is applied or its home says that it can no longer commit.
"""
