"""Each scenario with its first seed. The search tries others."""

import pytest

from tests.simulation.scenarios import SCENARIOS

DEFAULT = {"flood_of_reads_that_need_every_node", "burst_that_fits_into_its_timeouts_finishes"}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in DEFAULT else pytest.mark.long) for name in SCENARIOS]
)
def test_scenario(simulator, name):
    simulator.assert_no_finding(1, "--scenario", name)
