"""Each rule of the documents below is removed by some test. test_watch_rules.py covers WATCH.md."""

import re
from pathlib import Path

import pytest

import shardkv_node
from tests.node.replication.membership.scopes import FIXES
from tests.node.replication.mutants import MUTANTS
from tests.simulation.removals import REMOVALS


@pytest.mark.parametrize(
    ("document", "letters"),
    [
        ("transactions/TRANSACTIONS.md", "T"),
        ("replication/REPLICATION.md", "PSL"),
        ("../../shardkv/standby/STANDBY.md", "Y"),
        ("../../shardkv/transport/OVERLOAD.md", "O"),
    ],
)
def test_the_documented_rules_are_the_removed_ones(document, letters):
    text = (Path(shardkv_node.__file__).parent / document).read_text()
    documented = re.findall(rf"^\| ([{letters}]\d+) \|", text, re.MULTILINE)
    removed = re.findall(rf"\b[{letters}]\d+\b", " ".join([*REMOVALS, *MUTANTS, *FIXES]))
    assert documented
    assert sorted(documented) == sorted(set(removed))
