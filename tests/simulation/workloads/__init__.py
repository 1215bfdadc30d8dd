"""What programs and the operator do to a cluster. Each workload checks its own results.

catalog                         the workloads that seeds draw
clients, programs               callers that record their calls; threads or tasks that share a client
ledger, redis_ledger, rows      callers with keys of their own, and the model of each result. Add each new call here
deep_ledger                     a ledger with enough data for several levels of tables
solo                            the base of the next files, which each compare all results with an exact model
redis_commands, redis_model     every Redis command on strings, and JSON lines
table_ledger, queue_ledger      every call of a table and of a queue
lock_ledger                     the holders and waiters of a lock
log_ledger                      the entries of a log, and the positions of its readers
topic_ledger                    the messages of a topic, with some that cannot be read between them
quotas                          a keyspace with a maximum size; each refusal and eviction has a reason
damage                          steady writes to a shard with a damaged block, which must harm no other
users                           a user with narrow rights
lifetimes                       histories and snapshots last as long as promised, and no longer
commands                        the effect of each command of the operator, and each refusal
archive                         backups, `follow`, `prune` and restores, also encrypted and with failing uploads
bulk_loads                      loads that replace a keyspace, are refused, or are interrupted and resumed
crowds                          many callers on the same keys or locks; `load` runs them and the ledgers
races                           rivals that write one key in different ways at once; exactly one wins
shop                            appends to a log, a reader that tails it, and a stock that is sold exactly
tables                          programs on one table, and the check of its indexes
queues, queue_rounds            a producer and workers; no job is lost, finished twice or held twice
queue_format_1                  a worker of 0.4.0
topics                          publishers and subscribers; no message is lost silently, or repeated
sizes                           writers that keep a keyspace full, and the checks of its size
repeater                        old writes, sent again; each must get its first result
latecomer                       requests that arrive after their retries; they must change nothing
surveyor                        reads of unchanged rows that start just when a fault strikes; every seed has it
stale_readers                   reads with old routes after a failover; none may miss a new key
watchers                        programs that watch keys, and the check of their events
operations                      the operator's commands. Add each new one here
balance                         zones, unequal disks, automatic moves, and the check of the placement
gathering                       load that spreads gathered primaries, and the check that handovers end
following, safekeeping          the operator's backups, and the checks of what they restore
operator                        follows the advice of the cluster until it is ready
"""
