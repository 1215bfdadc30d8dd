"""The simulation covers what it should, and its seeds replay exactly."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from shardkv import Admin
from tests.simulation import important
from tests.simulation.plan import Plan, draw_plan
from tests.simulation.scenarios import SCENARIOS, kinds
from tests.simulation.workloads.catalog import WORKLOADS
from tests.simulation.workloads.operations import OPERATIONS
from tests.simulation.world.faults import STEPS
from tests.worlds.change_steps import SHARD_OPERATIONS

ROOT = Path(__file__).parents[2]
CHANGE_NOTHING = {
    *["close", "job", "jobs", "keyspaces", "nodes", "settings", "shards", "slow_requests", "status", "users"],
    *["plan_add", "plan_merge", "plan_move", "plan_remove", "plan_remove_host", "plan_replicas", "plan_resize"],
    *["wait_job", "wait_joined", "wait_ready", "wait_safe", "watch_job"],
    *["clients", "plan_partition"],
    "disconnect",  # it changes no stored state, and is a fault of tests/model
    "history",  # `free_history` runs it
    "watch_compaction",  # `compact` runs it
    "watch_resize",  # `resize` runs it
}
NEED_TWO_CLUSTERS = {
    *["create_standby", "cancel_standby", "promote_standby", "run_standby", "switch_standby", "check_standby"],
    *["stop_writes", "resume_writes", "dismiss_site_warnings"],
}
"""three_sites/ runs them in random order, beside faults."""


def test_every_method_of_admin_that_changes_a_cluster_is_simulated():
    methods = {name for name in dir(Admin) if not name.startswith("_")}
    assert methods - CHANGE_NOTHING - NEED_TWO_CLUSTERS == {*OPERATIONS} - {"rebuild"}


def test_faults_can_strike_at_every_failpoint():
    sources = "".join(path.read_text() for path in (ROOT / "node").rglob("*.py"))
    assert {*re.findall(r'failpoint\("([\w.]+)"', sources)} <= {*STEPS}


def test_every_failpoint_of_a_change_is_a_step_of_some_case():
    walked = {step.partition(":")[2] for operation in SHARD_OPERATIONS.values() for step in operation.steps}
    walked |= {"owner.catch_up", "log.trimmed"}  # need a heavy load: scenarios/fences.py and retention.py strike there
    walked |= {*kinds.STEPS}
    assert walked == {step for step in STEPS if not step.startswith(("home.", "part.", "backup.", "restore."))}


@pytest.mark.timeout(600)
@pytest.mark.long
def test_a_seed_replays_exactly_also_after_another_one_and_with_its_trace(simulator):
    traces = simulator.assert_no_finding(2, "--seed", 0, "--seeds", 2, "--kind", "busy", "--length", 1)
    assert traces[0] != traces[1]
    simulator.stop()
    replayed = simulator.assert_no_finding(1, "--seed", 1, "--seeds", 1, "--kind", "busy", "--length", 1, "--trace")
    assert replayed == traces[1:]


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_scenario_replays_exactly_also_after_another_one_and_with_its_trace(simulator):
    chosen = {"reverted_primary_meets_a_stale_follower", "rebuild_during_a_split"}
    first, second = (name for name in SCENARIOS if name in chosen)
    traces = simulator.assert_no_finding(2, "--scenario", f"{first},{second}")
    assert traces[0] != traces[1]
    simulator.stop()
    assert simulator.assert_no_finding(1, "--scenario", second, "--trace") == traces[1:]


def test_each_important_state_names_one_line():
    assert all(important.line_of(path, text) for path, text in important.LINES.values())


@pytest.mark.long
@pytest.mark.timeout(2400)
def test_random_seeds_have_no_finding_and_reach_the_important_states():
    command = [sys.executable, "-m", "tests.simulation", "--reach", "--seeds", "90"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert "90 runs, 0 with findings" in result.stdout, result.stdout.partition("Not reached")[0] + result.stderr
    assert "All important states were reached." in result.stdout, result.stdout[-2000:] + result.stderr


def test_any_50_seeds_draw_nearly_every_workload():
    for first in 0, 1007:
        drawn = {name for seed in range(first, first + 50) for name in draw_plan(Plan(), seed).workloads}
        assert len(WORKLOADS.keys() - drawn) <= 1


@pytest.mark.long
def test_a_finding_names_what_its_seed_has_drawn(simulator):
    code, output = simulator.run("--workloads", "quota", "--kind", "calm", "--seeds", 40, "--without", "Z7/shrinks")
    assert code == 1, output
    assert re.search(r"It drew: kind calm; size [\d,]+; workloads quota", output), output


@pytest.mark.timeout(600)
def test_a_short_random_schedule(simulator):
    simulator.assert_no_finding(1, "--seed", 1, "--seeds", 1, "--kind", "busy", "--workloads", "ledger", "--length", 1)


@pytest.mark.long
def test_a_story_that_blocks_is_ended():
    program = """
import contextlib, signal
from tests.simulation import __main__ as command
command.ASLEEP_S_MAX = 1
signal.signal(signal.SIGXCPU, lambda *arguments: command._give_up([], *arguments))
command._in_child(signal.pause, contextlib.nullcontext())
"""
    assert "The story does not end" in subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, text=True)


@pytest.mark.long
def test_a_move_that_meets_an_automatic_handover_is_no_finding(simulator):
    simulator.assert_no_finding(1, "--seed", 135180304, "--seeds", 1)


@pytest.mark.long
def test_a_full_backup_that_copies_a_file_twice_is_no_finding(simulator):
    simulator.assert_no_finding(1, "--seed", 506320637993, "--seeds", 1)


@pytest.mark.long
def test_an_async_client_survives_the_refused_close_of_a_snapshot(simulator):
    simulator.assert_no_finding(1, "--seed", 146738414281, "--seeds", 1)


@pytest.mark.long
def test_a_batch_by_routes_from_before_a_revocation_writes_only_allowed_keys(simulator):
    simulator.assert_no_finding(1, "--seed", 773620374783, "--seeds", 1)


@pytest.mark.long
def test_the_slow_replica_of_an_audit_does_not_stall_a_tiny_queue(simulator):
    simulator.assert_no_finding(1, "--seed", 249382144873, "--seeds", 1)


@pytest.mark.long
def test_a_refused_second_promotion_need_not_stop_a_clone(simulator):
    simulator.assert_no_finding(1, "--scenario", "operator_runs_three_sites", "--seed", 943017767757)


@pytest.mark.long
def test_the_standby_of_a_rehearsal_may_lack_its_writes(simulator):
    simulator.assert_no_finding(1, "--scenario", "operator_runs_three_sites", "--seed", 411332389654)


@pytest.mark.long
def test_a_merge_that_pauses_its_writers_may_stall_a_tiny_queue(simulator):
    simulator.assert_no_finding(1, "--seed", 320357662605, "--seeds", 1)


@pytest.mark.long
def test_an_increment_may_meet_the_text_that_a_power_loss_has_brought_back(simulator):
    simulator.assert_no_finding(1, "--seed", 352702379956, "--seeds", 1)


@pytest.mark.long
def test_a_node_keeps_a_forgotten_keyspace_whose_name_was_taken_while_it_was_away(simulator):
    simulator.assert_no_finding(1, "--seed", 679150156346, "--seeds", 1)
