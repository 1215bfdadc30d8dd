"""The search: the random tests with seeds that no run has tried. The battery is the proof, with fixed ones.

    __main__.py  the command: shares the time among the kinds, and prints the findings and the effort
    turns.py     the kinds, and one short run of a kind

A test joins the search with `@given`, with `seeds` of tests/cases.py, or with the marker `search`.
"""
