"""The whole cluster in one thread, on virtual time: `python -m tests.simulation --help`.

Real: the metadata process with its controller, nodes, routers, clients, `Admin`, backups and `meta rebuild`. Simulated:
time, randomness, threads, the network, what a disk makes durable and when, etcd, the launcher, and the operator.
Left out: TLS, Lua, full socket buffers, worker processes, S3, failed reads, and races inside one step of a thread.

    world/          the machines, and what can go wrong with them
    workloads/      what programs and the operator do, each with the model of its results
    checks/         what must hold whatever they do
    effects/        every kind of call with all its effects, at the end of most random schedules
    story           all of these together
    transactions    a story with transactions, and the check for a serial order
    sites           two clusters with transfers, of which one is a standby
    three_sites/    an operator's commands for standbys in random order, with their checks
    plan            what a seed draws
    schedule        the story of that plan; `churn` is its densest kind
    reach           the branches that no seed reaches; `important` lists the states that some seed must
    stage           a quiet story for scenarios; its `db` sends raw frames, without retries
    scenarios/      directed stories: every finding is kept as one
    interruptions   each fault at each step of each change of a shard
    removals/       each safety rule, removed; the checks must notice

A story is ordinary blocking code: whenever it sleeps or waits for a socket, the scheduler runs.
"""
