"""Job queues, as a layer on a client or an engine: ordinary keys, which a node hands out by its general MOVE.

Without I/O:

    format, payloads     what is stored
    job_changes          each change of a job, as one conditional write or MOVE
    poll_schedule        when an idle worker looks for jobs again
    periodic, cron       the times of periodic jobs
    exclusive_run        lets a job that may kill its workers run alone in its process
    failures             the text of a dead letter
    arguments, reports   what a program passes, and what it gets

With I/O, in `aio`; `python -m tests.make_client` generates their twins in `blocking`:

    store                reads and writes the keys of one queue
    unique, schedules    find the holder of a unique key; put the jobs of periods
    commit_order         keeps the jobs of a transaction behind those of earlier commits
    lookups              finds, lists, counts and cancels jobs
    moves                sends a MOVE, or imitates it where no node can serve it
    taker                takes the jobs of one queue, and returns those of dead workers
    listener, waiting    the watch for new jobs, and the line of idle workers that it wakes
    sources              takes from the first of several queues that has a job, and waits for one
    job, lease_renewal   a job that a worker holds, and the renewal of its lease
    worker               the loop behind `work`; `termination` tells it about SIGTERM
    queue, transaction   the public queues
    background           tasks or threads; its twin is written by hand

For imports, restores and deletes of ranges:

    ownership            which keys a queue owns
"""
