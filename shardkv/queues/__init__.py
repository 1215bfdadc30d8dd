"""Job queues, as a layer on a client or an engine: ordinary keys, and no state in the servers.

    format, payloads        what is stored
    job_changes             each change of a job, as one conditional write
    outlook                 which jobs a worker tries, and when it looks again
    arguments, reports      what a program passes, and what it gets
    async_store             reads and writes the keys of one queue
    async_taker             takes jobs, and lets idle workers sleep
    async_job               a job that a worker holds, and the renewal of its lease
    aio                     the public queue; `python -m tests.make_client` generates `sync` from these four
    async_background, blocking_background       tasks or threads

The first six are pure.
"""
