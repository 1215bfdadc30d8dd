"""What the status and the commands say about read leases."""

from unittest.mock import Mock

import pytest

from shardkv.admin import Node
from shardkv.admin.read_leases import lease_warnings
from shardkv.control.status.read_leases import depends_on_clocks

KINDS = {
    "off": {"state": "serving", "read_lease_ms": 0},
    "on": {"state": "serving", "read_lease_ms": 500},
    "own-0": {"state": "serving", "read_lease_ms": 0, "has_own_lease": True},
    "own-50": {"state": "serving", "read_lease_ms": 50, "has_own_lease": True},
    "old": {"state": "serving"},
    "down": {"state": "not answering"},
    "removed": {"state": "removed"},
}


@pytest.mark.parametrize(
    ("kinds", "is_on", "depends", "named"),
    [
        ("off off own-0 removed removed", False, False, ""),
        ("off off off", True, True, ""),
        ("on on off", False, True, ""),
        ("own-0 own-0", True, False, "own-0"),
        ("on own-0 own-50", True, True, "own-0 own-50"),
        ("off own-50 own-50", False, True, "own-50"),
        ("on on old", True, True, "old"),
        ("off off down", False, False, "down"),
        ("off old down", False, None, "old down"),
    ],
)
def test_the_verdict_and_the_nodes_that_are_named(kinds, is_on, depends, named):
    nodes = [Node(f"<{kind}>", wish="active", **KINDS[kind]) for kind in kinds.split()]
    assert depends_on_clocks(nodes, is_on=is_on) is depends
    warnings = " ".join(lease_warnings(Mock(nodes=lambda: nodes), is_on=is_on))
    assert [kind for kind in KINDS if f"<{kind}>" in warnings] == named.split()
