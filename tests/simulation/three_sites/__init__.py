"""An operator runs the commands of standbys in random order on up to three clusters, beside faults.

    world        the sites with their programs, clocks and locations
    ledger       the promotions as an observer sees them, and the checks 1 and 2
    ages         the writes of each site, and check 3
    moments      check 5
    slips        commands at the wrong site, sources that are put back or restored, and check 6
    old_release  a promotion and a reopening as 0.8.0 stores them
    story        the random steps
    recovery     check 4

1. Once `follow` or `run` has seen a promotion that is to stop its source, at most one of the two takes writes, unless
   the operator has accepted two.
2. A source stops only for a promotion that still stands. Sites never stop each other.
3. The reported age is unknown, or at most five seconds too low, unless late objects hide a wrong clock.
4. From every state, the printed advice leads to a writable site with all stored data.
5. A standby that reports no problem has, in each keyspace, the writes that a source had at some moment.
6. After any single slip, some site still has all data that a source and its standby had.

    python -m tests.simulation --scenario operator_runs_three_sites --seeds 20
"""
