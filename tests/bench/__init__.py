"""The benchmarks. `python -m tests.bench` measures docs/performance.md; RESULTS.md has the other programs.

    __main__                           runs the sections, and writes them into the page
    figures                            turns, medians and their spread, and tables
    stores, postgres, mongo,
    cluster_servers                    start the stores that are compared
    interfaces/                        the CPU time of each interface, also beside another release

A section is a generator that takes an `Effort`, and yields Markdown: its method, and its tables. To add one, put the
lines `<!-- measured: MODULE.FUNCTION -->` and `<!-- end -->` into the page. The test is tests/tooling/test_bench.py.
"""
