"""The whole cluster in one thread, on virtual time: `python -m tests.simulation --help`.

Real: the metadata process with its controller, nodes, routers, clients, `Admin`, backups and `meta rebuild`. Simulated:
time, randomness, threads, the network, what a disk makes durable and when, etcd, the launcher, and the operator.
Left out: TLS, Lua, full socket buffers, worker processes, failed reads, and races inside one step of a thread.

    scheduler, threads, network, disk, store    the machinery; `seams` puts it in the place of the real one
    program_threads, programs                   threads or tasks that share a client
    redis_connection                            a Redis client on the simulated network
    cluster                                     the machines and their processes
    clients, faults, operations                 what happens to them. Add each new call, fault and operation here
    ledger, redis_ledger, rows                  callers with keys of their own, and the model of each result
    crowds                                      many callers on the same keys or locks; `load` runs them and the ledgers
    races                                       rivals that write one key in different ways at once; exactly one wins
    tables                                      programs on one table, and the check of its indexes
    queues                                      a producer and workers; no job is lost, finished twice or held twice
    topics                                      publishers and subscribers; no message is lost silently, or repeated
    sizes                                       writers that keep a keyspace full, and the checks of its size
    repeater                                    old writes, sent again; each must get its first result
    latecomer                                   requests that arrive after their retries; they must change nothing
    stale_readers                               reads with old routes after a failover; none may miss a new key
    watchers                                    programs that watch keys, and the check of their events
    balance                                     zones, unequal disks, automatic moves, and the check of the placement
    following, safekeeping                      the operator's backups, and the checks of what they restore
    operator                                    follows the advice of the cluster until it is ready
    history, copies, checks                     what must hold
    progress, node_checks                       no call fails on a calm cluster; a write is synced, and applied once
    replica_checks                              reads are confirmed afterward; a restart now would lose no batch
    invariants                                  calls the checkers of a node after each of its steps
    lock_checks                                 a part that a new period loads has all its locks
    story                                       all of these together
    transactions                                a story with transactions, and the check for a serial order
    schedule                                    one random story for each seed; `tiny_limits` shrinks its limits
    churn, delays                               its densest kind, and the late steps that make rare states last
    stage                                       a quiet story for scenarios; its `db` sends raw frames, without retries
    scenarios                                   directed stories: every finding is kept as one
    interruptions                               each fault at each step of each change of a shard
    removals                                    each safety rule, removed; the checks must notice

A story is ordinary blocking code: whenever it sleeps or waits for a socket, the scheduler runs.
"""
