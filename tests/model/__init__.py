"""The model-based test: every public data operation, under every fault, against a dict.

    python -m tests.model --seconds 600 --seed 7      runs it for that long, and prints its counts
    python -m tests.model --replicas                  the same with three replicas, failovers and lost disks
    python -m tests.model --leases                    the same with read leases
    python -m tests.model --two-controllers           on real etcd, with two metadata processes that both lead

Each caller owns the keys with its prefix, so every answer has one right value. There is a caller for each operation in
a hash and in a range keyspace. In a round, a fault starts and all callers run their own operation into it, then random
ones. When the fault has ended and late requests have arrived, each caller compares all its keys with its model.
Callers that compete for a key are the subject of tests/cluster/test_linearizable.py.

    to add                  write
    an operation or option  a function with `@operation` in one of the files *operations.py
    a fault                 a generator with `@fault` in faults.py, or a `Fault` in `Setup.faults`
    a kind of cluster       a `Setup` (run.py) with its `cluster`, `config` and client options
    a final check           a function in `Setup.final_checks`

commands.py has a second model, for the tools: exports, imports, backups, restores and range deletes in random order.
"""

import pytest

pytest.register_assert_rewrite(
    *(f"tests.model.{name}" for name in ("caller", "operations", "range_operations", "transaction_operations"))
)
pytest.register_assert_rewrite("tests.model.commands", "tests.model.layers")
