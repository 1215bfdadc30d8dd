"""The battery, which is the proof: every test once, with fixed seeds. `tests/search` draws new ones.

    __main__.py     the command; `tests/run.sh` calls it for the default tests
    lanes.py        which tests may run side by side, and in what order
    durations.json  the wall time of the slow files, for that order
    pool.py         starts the workers, and hands each one file at a time
    worker.py       the pytest plugin of a worker
    inputs.py       what the result of a file depends on
    results.py      what has passed, and how long it took
    cpu.py          idle priority, and the CPU time of a process with its descendants

Invariant: a test counts as passed only if it has run on the inputs that it has now.
"""
