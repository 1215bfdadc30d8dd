"""The steps of jobs: moves, repairs, and changes to the number of replicas.

A job is a stored task, such as "remove node-3". It has nothing to do with the jobs of `shardkv.queues`.

    job_steps                       the next step of a job, by its kind
    job_txn                         what every step does: it updates the job, and starts changes within the limits
    drop_steps                      the next step of a job that drops a range
    repartition_steps               the next step of a job that changes the kind of a keyspace
    colocation                      brings two shards together before their merge
    replica_count, replica_backlog  changes the number of replicas of a keyspace
    healing                         replaces the replicas of absent nodes, and spreads or gathers the primaries
    gathering                       decides which of these two is due
    link_handovers                  takes the primaries off the ends of a broken link
    job_waits                       says why a job makes no progress

Invariant: each step is one transaction that compares the job's document, so a paused or cancelled job starts nothing.
Progress follows from the shards; memory holds only caches.

A new kind of job, such as the drop of a range, needs:

  1. Its document, created in ../state/. Clients reject an unknown `JobKind`, so use an existing one, and mark the job
     in its `args`, as ../state/drops.py does.
  2. Its step here, chosen in job_steps.py, and its description in ../status/.
  3. An admin command, with its right and its operation in the simulation: see shardkv/admin/__init__.py. Add it to
     shardkv/cli/ too.
  4. If nodes do something new: the change in ../shards/ and in the node's shard_changes/, its rebuild in ../recovery/,
     and its rules in ../SHARD_CHANGES.md. It must not start while a node runs the previous release.
"""
