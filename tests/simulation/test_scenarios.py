"""Each scenario with its first seed. The search tries others."""

import pytest

from tests.simulation.scenarios import SCENARIOS


@pytest.mark.long
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(simulator, name):
    simulator.assert_no_finding(1, "--scenario", name)
