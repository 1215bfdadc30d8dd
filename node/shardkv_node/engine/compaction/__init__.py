"""Heavy work in worker processes: flush, compaction, splits.

    flusher, compactor, picker  decide in the store what to do next
    pace                        how fast compactions advance, for the writers that they slow down
    job, table_jobs             a job as a plain value; submit it, and open the tables that it wrote
    runner, worker_process, worker_protocol, worker, worker_priority
                                run it in a worker process
    flush, compaction, dedupe_merge_job
                                the work itself

Invariants: a job only creates files, so one that fails changes nothing. Memtables are flushed in the order in which
they were frozen.
"""
