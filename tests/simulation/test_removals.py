"""The simulation notices the removal of each rule of SHARD_CHANGES.md, and of those for read leases."""

import re
from pathlib import Path

import pytest

from tests.simulation.removals import NOT_NOTICED, REMOVALS
from tests.simulation.scenarios import SCENARIOS
from tests.worlds.edits import edited_code

ROOT = Path(__file__).parents[2]
REMOVAL_SEEDS = 12


def test_every_rule_has_a_removal_that_fits_the_code_or_a_reason():
    text = (ROOT / "shardkv/control/SHARD_CHANGES.md").read_text()
    tables = "".join(re.findall(r"^\| name \| rule \|.*\n.*\n((?:\|.*\n)+)", text, re.MULTILINE))
    rules = {*re.findall(r"^\| ([\w-]+)", tables, re.MULTILINE)}
    text = (ROOT / "node/shardkv_node/replication/REPLICATION.md").read_text()
    rules |= {*re.findall(r"^\| (L\d+) ", text, re.MULTILINE)}
    assert {"compared", "retired-ids", "frozen", "L1"} <= rules
    assert rules <= {rule for name in REMOVALS for rule in name.split("+")} | NOT_NOTICED.keys()
    assert all(edited_code(removal.edits) for removal in REMOVALS.values())


def test_the_scenario_of_each_removal_also_runs_with_all_rules():
    """`test_scenario` runs those of SCENARIOS, with the first seed of a removal."""
    assert {each.scenario for each in REMOVALS.values()} <= SCENARIOS.keys()


@pytest.mark.long
@pytest.mark.parametrize("name", REMOVALS)
def test_the_removal_is_noticed(simulator, name):
    """Any timing may change with the code, so a removal gets a few seeds. A run ends at its first finding.

    That may be another symptom than the one that the rule is about, so the next run continues behind that seed.
    """
    removal, seed, output = REMOVALS[name], 0, ""
    while removal.finding not in output and seed < REMOVAL_SEEDS:
        seeds = f"--seed={seed}", f"--seeds={REMOVAL_SEEDS - seed}"
        code, printed = simulator.run("--scenario", removal.scenario, "--without", name, *seeds)
        output += printed
        assert code == 1, output
        seed = int(re.findall(r"To replay it: .* --seed (\d+)", output)[-1]) + 1
    assert removal.finding in output, output
    assert not re.search(r"crashed|failed\.\n|(Type|Attribute|Name|Key)Error", output), output
    if noticing_seed := seed - 1:  # no other test shows that this seed is clean with the rule
        simulator.assert_no_finding(1, "--scenario", removal.scenario, "--seed", noticing_seed)
