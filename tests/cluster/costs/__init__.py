"""What calls cost in a real cluster. An accelerator that fails still gives right answers, so only a count shows it.

    table        the calls, and what each may cost
    meter        the cluster, the rows of a `Setup`, and the counts
    test_costs   the setups; the table fails without each accelerator

Derive a bound from what the call needs, not from what it takes today. `pytest -s` prints costs and bounds. A new
accelerator goes into tests/worlds/metered_server.py, and into `NOTICED_BY`.
"""
