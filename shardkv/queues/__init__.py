"""Job queues, as a layer on a client or an engine: ordinary keys, and no state in the servers.

Without I/O:

    format, payloads     what is stored
    job_changes          each change of a job, as one conditional write
    outlook              which jobs a worker tries, and when it looks again
    arguments, reports   what a program passes, and what it gets

With I/O, in `aio`; `python -m tests.make_client` generates their twins in `blocking`:

    store                reads and writes the keys of one queue
    taker                takes jobs, and lets idle workers sleep
    job                  a job that a worker holds, and the renewal of its lease
    queue                the public queue
    background           tasks or threads; its twin is written by hand
"""
