"""The battery: all tests, the long ones included, in parts of about ten minutes on two cores.

    parts.py        which part a test belongs to
    durations.json  the seconds that slow files and slow tests take
    plugin.py       pytest's option `--part K/N`, and the skips that a part may have
    __main__.py     installs the servers, runs the next part, and keeps the results of each commit

Invariant: for any N, every test is in exactly one of the N parts. Outdated durations only make the parts uneven.
"""
