"""Each scenario with its first seed. The search tries others."""

import pytest

from tests.simulation.scenarios import SCENARIOS

DEFAULT = {
    "flood_of_reads_that_need_every_node",
    "burst_that_fits_into_its_timeouts_finishes",
    "waiters_of_every_kind_cause_no_writes_and_few_calls",
}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in DEFAULT else pytest.mark.long) for name in SCENARIOS]
)
def test_scenario(simulator, name):
    simulator.assert_no_finding(1, "--scenario", name)


@pytest.mark.long
def test_a_flood_of_writes_that_begins_on_one_shard(simulator):
    simulator.assert_no_finding(1, "--scenario", "refused_writes_and_commits_have_no_effect", "--seed", 741541708396)


@pytest.mark.long
def test_a_short_log_with_large_segments(simulator):
    name = "writes_to_other_shards_cost_an_absent_replica_nothing"
    simulator.assert_no_finding(1, "--scenario", name, "--seed", 379401667106)


@pytest.mark.long
def test_a_segment_that_repeats_more_than_the_limit_of_its_log(simulator):
    name = "limit_below_two_segments_leaves_only_the_newest"
    simulator.assert_no_finding(1, "--scenario", name, "--seed", 762194357173)


@pytest.mark.long
def test_a_slow_disk_whose_syncs_block_the_loop(simulator):
    simulator.assert_no_finding(1, "--scenario", "disk_with_syncs_of_two_seconds", "--seed", 901919713185)
