"""Each rule of WATCH.md has a removal. test_removals.py runs them."""

import re
from pathlib import Path

from shardkv_node import watch
from tests.simulation.removals.watches import WATCH_REMOVALS


def test_every_rule_has_a_removal():
    rules = re.findall(r"^\| (W\d+) \|", Path(watch.__file__).with_name("WATCH.md").read_text(), re.MULTILINE)
    assert {name.partition("/")[0] for name in WATCH_REMOVALS} == {*rules} != set()
