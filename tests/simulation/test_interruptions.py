"""Each fault at each step of each change of a shard, with its first seed. The search tries others."""

import pytest

from tests.simulation.interruptions import CASES
from tests.worlds.change_steps import SHARD_OPERATIONS


@pytest.mark.long
@pytest.mark.timeout(2400)
@pytest.mark.parametrize("change", SHARD_OPERATIONS)
def test_a_change_ends_whatever_strikes_at_any_step(simulator, change):
    simulator.assert_no_finding(sum(name.startswith(f"{change}/") for name in CASES), "--scenario", f"{change}/")
