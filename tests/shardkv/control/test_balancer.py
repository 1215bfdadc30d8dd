"""Automatic balance: when shards move, when they do not, and what the operator sees."""

import logging

import pytest
from msgspec.structs import replace

from shardkv.control.balance.load_split import ONE_KEY, PASSING
from shardkv.control.controller import Controller
from shardkv.control.shards.node_report import ReplicationReport, ShardReport
from shardkv.control.state.balance_holds import is_balancing, pinned_shards
from shardkv.control.status.balance_advice import balance_advice, balance_notes
from shardkv.control.status.describe import describe_status
from shardkv.topology.remedies import Step
from tests.shardkv.control.replica_world import SHARD_BYTES, ReplicaWorld

GB = 1 << 30


class BalancedWorld(ReplicaWorld):
    """Three nodes with all shards, and automatic balance."""

    def __init__(self, *, hosts=("h1", "h2", "h3"), shards=12, replicas=3, **settings):
        self.described = {}
        """By shard: the fields of its report."""
        self.transfers_end = True
        super().__init__(hosts, shards=shards, replicas=replicas)
        self.ask("change_settings", changed={"auto_balance": True} | settings)

    def reports(self):
        return [
            replace(report, shards=[*map(self._describe, report.shards)], busy=report.busy or 0.0)
            for report in super().reports()
        ]

    def _describe(self, report):
        return ShardReport(report.shard, **{"bytes": SHARD_BYTES} | self.described.get(report.shard, {}))

    def _next(self, shard):
        after = super()._next(shard)
        is_commit = shard.change is not None and after.change is None
        return shard if is_commit and not self.transfers_end else after

    @property
    def automatic(self):
        return [job for job in self.jobs if is_balancing(job)]

    def placement(self):
        return {shard.id: (shard.node, {*shard.holders}) for shard in self.shards}

    def grow(self, *names):
        """Let nodes register by themselves, without a job."""
        for name in names:
            self.book.join(name, f"host-of-{name}")

    def restart_controller(self):
        self.controller = Controller(self.controller.new_change_id)

    def fill_disk(self, full):
        for name in self.book.topology.nodes:
            free = 0 if name == full else GB - 8 * SHARD_BYTES
            self.reported[name] = {"disk_bytes": GB, "free_bytes": free, "reserve_bytes": 2 * SHARD_BYTES}

    def until_moving(self):
        """Run until an automatic job has a transfer that does not end. Returns its shard."""
        self.transfers_end = False
        self.grow("n4")
        self.tick(25)
        return next(shard for shard in self.shards if shard.change)


def test_shards_spread_in_small_jobs_with_a_reason_and_a_rate_and_then_stay(caplog):
    caplog.set_level(logging.INFO)
    world = BalancedWorld(shards=24, replicas=1)
    world.grow("n4", "n5", "n6")
    world.tick(19)
    assert not world.jobs
    for _ in range(60):
        world.tick()
        assert sum(not job.ended_ms for job in world.jobs) <= 1
    assert {*world.held().values()} == {4} and len(world.jobs) > 1
    for job in world.jobs:
        assert (job.state, job.args["by"], job.rate_bytes_s) == ("done", "size", 32 << 20) and len(job.moves) <= 4
        assert job.args["reason"].startswith("Size is uneven: n") and job.args["reason"] in caplog.text
    assert sum(len(job.moves) for job in world.jobs) == 12
    settled = world.placement()
    world.tick(40, step_ms=30_000)
    assert world.placement() == settled


def test_an_even_cluster_under_even_load_makes_no_moves():
    world = BalancedWorld()
    for step in range(100):
        world.described = {shard.id: {"ops_s": 5000 + 200 * ((shard.id + step) % 3)} for shard in world.shards}
        world.tick(step_ms=10_000)
    assert not world.jobs


def test_a_nearly_empty_cluster_is_left_alone():
    world = BalancedWorld(replicas=1, balance_min_bytes=5 * SHARD_BYTES)
    world.grow("n4")
    world.tick(60)
    assert not world.jobs


def heat(world, node, ops_s=10_000):
    world.described = {shard.id: {"ops_s": ops_s} for shard in world.shards if shard.node == node}
    return {*world.described}


def test_lasting_load_is_spread_and_stays_so_but_a_burst_is_not():
    world = BalancedWorld()
    heat(world, "n1")
    world.tick(50)
    world.described = {}
    world.tick(20)
    hot = heat(world, "n1")
    world.tick(50)
    assert not world.jobs
    world.tick(30)
    assert {job.args["by"] for job in world.jobs} == {"load"}
    leaders = {number: world.book.shard(number).node for number in hot}
    assert len({*leaders.values()}) == 3
    world.tick(40, step_ms=30_000)
    assert {number: world.book.shard(number).node for number in hot} == leaders


def test_a_move_is_not_undone_soon_after_even_by_a_new_controller():
    world = BalancedWorld(replicas=1, jobs_kept=0)
    world.grow("n4")
    world.tick(40)
    arrived = {shard.id for shard in world.shards if shard.node == "n4"}
    world.described = {number: {"bytes": 5 * SHARD_BYTES} for number in arrived}
    world.restart_controller()
    world.tick(55, step_ms=10_000)
    assert {shard.id for shard in world.shards if shard.node == "n4"} == arrived
    world.tick(20, step_ms=10_000)
    assert arrived - {shard.id for shard in world.shards if shard.node == "n4"}


@pytest.mark.parametrize("trouble", ["down", "version", "sick"])
def test_it_rests_while_the_cluster_is_degraded_or_upgrading(trouble):
    world = BalancedWorld()
    match trouble:
        case "down":
            world.fail("n1")
        case "version":
            world.reported["n1"] = {"version": "9.0.0"}
        case "sick":
            world.reported["n1"] = {"replication": ReplicationReport(sick="Its disk is slow.")}
    world.grow("n4")
    world.tick(60)
    assert not world.jobs and balance_notes(world.state())[0].startswith("Automatic balance rests while")
    world.down, world.reported = set(), {}
    world.tick(30)
    assert world.automatic and not balance_notes(world.state())


def test_a_failure_ends_the_moves_in_progress_and_they_start_again_after_it():
    world = BalancedWorld()
    moving = world.until_moving()
    world.down.add(next(name for name in moving.holders if name not in (moving.node, "n4")))
    world.tick(15)
    assert [job.state for job in world.jobs] == ["cancelled"] and "rests while" in world.jobs[0].problem
    world.down, world.transfers_end = set(), True
    world.tick(60)
    assert world.held()["n4"] >= 8


def test_shards_leave_a_full_disk_at_once_although_it_refuses_writes():
    world = BalancedWorld(replicas=1)
    world.fill_disk("n2")
    world.reported["n2"] |= {"disk_full": "No room.", "replication": ReplicationReport(sick="No room.")}
    world.tick(2)
    [job] = world.jobs
    assert job.args["by"] == "room" and "n2 is nearly full" in job.args["reason"]
    assert {move.source for move in job.moves} == {"n2"}


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("trouble", ["down", "sick"])
def test_a_full_disk_is_freed_between_the_healthy_nodes(replicas, trouble):
    """With three replicas on four nodes, each shard that can move has a copy on the unhealthy node."""
    world = BalancedWorld(hosts=("h1", "h2", "h3", "h4"), replicas=replicas)
    before = world.held()
    if trouble == "down":
        world.fail("n1")
    world.fill_disk("n2")
    if trouble == "sick":
        world.reported["n1"] |= {"replication": ReplicationReport(sick="Its disk is slow.")}
    world.transfers_end = False
    world.tick(15)
    world.transfers_end = True
    world.finish()
    assert {job.args["by"] for job in world.jobs} == {"room"}
    assert world.held()["n2"] < before["n2"] and world.held()["n1"] == before["n1"]


def test_making_room_ends_when_its_target_fails():
    world = BalancedWorld(replicas=1)
    world.transfers_end = False
    world.fill_disk("n2")
    world.tick(3)
    target = next(shard.change.target for shard in world.shards if shard.change)
    world.fail(target)
    world.tick(15)
    world.transfers_end = True
    world.tick(10)
    assert world.jobs[0].state == "cancelled" and world.jobs[1].state == "done"
    assert target not in {move.target for move in world.jobs[1].moves}


def test_making_room_overtakes_other_automatic_moves():
    world = BalancedWorld(replicas=1)
    world.until_moving()
    world.fill_disk("n2")
    world.tick(5)
    assert [(job.args["by"], job.state) for job in world.jobs] == [("size", "cancelled"), ("room", "running")]


def test_an_operator_moves_the_shard_that_is_moving_automatically_and_it_stays_until_a_rebalance():
    world = BalancedWorld(replicas=1, changes_per_node=1, auto_merge=False)
    moving = world.until_moving()
    target = next(name for name in ("n1", "n2") if name != moving.node)
    job = world.ask("move_shard", shard=moving.id, node=target)["job"]
    world.tick(4)
    assert world.book.shard(moving.id).change.job == job
    assert (world.jobs[0].state, world.jobs[0].problem) == ("cancelled", f"It gave way to job {job}.")
    world.transfers_end = True
    world.tick(5)
    assert world.book.topology.jobs[job].state == "done"
    for shard in world.shards:
        if shard.node != target:
            world.ask("move_shard", shard=shard.id, node=target)
    world.ask("split_shard", shard=moving.id)
    world.restart_controller()
    world.tick(40, step_ms=30_000)
    pinned = pinned_shards(world.book.topology)
    assert len(pinned) == 9 and {world.book.shard(number).node for number in pinned} == {target}
    assert "until you run `shardkv cluster rebalance`" in balance_notes(world.state())[0]
    world.ask("rebalance", moves_max=1)
    world.tick(25, step_ms=3000)
    assert max(world.held().values()) <= 4


def test_a_primary_chosen_by_hand_stays():
    world = BalancedWorld()
    for shard in world.shards:
        if shard.node != "n1":
            world.ask("move_shard", shard=shard.id, node="n1")
    world.tick(40, step_ms=30_000)
    assert world.led()["n1"] >= 8
    world.ask("rebalance")
    world.tick(30)
    assert world.led()["n1"] == 4


def test_a_node_added_without_its_share_stays_empty_until_a_rebalance():
    world = BalancedWorld(replicas=1)
    world.ask("add_node", name="n4", rebalance=False)
    world.grow("n4")
    world.restart_controller()
    world.tick(25, step_ms=30_000)
    assert not world.jobs and "n4" in balance_notes(world.state())[0]
    world.ask("rebalance", moves_max=1)
    world.tick(25, step_ms=3000)
    assert world.held()["n4"] == 3


def test_an_operator_can_pause_cancel_and_turn_off_automatic_moves():
    world = BalancedWorld(replicas=1)
    world.until_moving()
    world.ask("pause_job", job=1)
    world.tick(25, step_ms=30_000)
    assert [job.state for job in world.jobs] == ["paused"]
    world.ask("cancel_job", job=1)
    world.tick(55, step_ms=10_000)
    assert [job.state for job in world.jobs] == ["cancelled"]
    world.tick(12, step_ms=10_000)
    assert world.jobs[1].state == "running"
    world.ask("change_settings", changed={"auto_balance": False})
    world.tick(25, step_ms=30_000)
    assert [job.state for job in world.jobs] == ["cancelled"] * 2


def test_an_older_cluster_moves_nothing_and_is_told_of_the_setting_until_it_is_set():
    world = BalancedWorld(replicas=1, auto_balance=None)
    world.grow("n4")
    world.tick(60)
    [advice] = balance_advice(world.state())
    assert not world.jobs and "auto_balance=true" in advice.text and advice.steps == [Step("enable_balance")]
    world.ask("change_settings", changed={"auto_balance": False})
    assert not [*balance_advice(world.state())] and not balance_notes(world.state())


def keep_busy(world, **fields):
    shard = world.book.shard(1)
    world.described[1] = {"ops_s": 1500} | fields
    world.reported[shard.node] = {"busy": 0.9}
    return shard


def test_a_shard_that_keeps_its_node_busy_is_split_where_its_requests_divide():
    world = BalancedWorld()
    keep_busy(world, load_middle=1234)
    world.tick(9, step_ms=1000)
    assert not [job for job in world.jobs if job.kind == "split"]
    world.tick(4, step_ms=1000)
    [job] = [job for job in world.jobs if job.kind == "split"]
    assert (job.args["by"], job.args["at"]) == ("load", 1234) and "90% of its CPU time" in job.args["reason"]


def test_no_shard_is_split_if_all_nodes_are_busy():
    world = BalancedWorld()
    keep_busy(world, load_middle=1234)
    world.reported = {name: {"busy": 0.9} for name in world.book.topology.nodes}
    world.tick(40, step_ms=10_000)
    assert not [job for job in world.jobs if job.kind == "split"]


def test_a_passing_load_causes_neither_a_split_nor_advice():
    world = BalancedWorld()
    keep_busy(world, split_obstacle=PASSING, ops_s=60_000)
    world.tick(5, step_ms=10_000)
    assert not world.jobs and not [*balance_advice(world.state())]


def test_where_no_split_helps_the_status_names_the_shard_and_the_remedy():
    world, remedy = BalancedWorld(), "several keys or tags"
    shard = keep_busy(world, split_obstacle=ONE_KEY, ops_s=60_000)
    world.tick(40, step_ms=10_000)
    [advice] = balance_advice(world.state())
    assert not world.jobs
    assert advice.text.startswith(f"Shard 1 of keyspace default keeps node {shard.node} busy") and remedy in advice.text
    assert "`shardkv cluster hot --shard 1`" in advice.text


def test_the_halves_of_a_shard_with_few_but_dear_requests_are_not_merged_again():
    world = BalancedWorld(auto_spread=False)
    node = world.book.shard(1).node
    world.ask("split_shard", shard=1)
    world.finish()
    world.described = {number: {"ops_s": 100} for number in world.jobs[0].done}
    world.described |= {shard.id: {"bytes": 200 << 20} for shard in world.shards if shard.id not in world.described}
    world.reported[node] = {"busy": 0.4}
    world.tick(25, step_ms=30_000)
    assert not [job for job in world.jobs if job.kind == "merge"]
    world.reported = {}
    world.tick(25, step_ms=30_000)
    assert [job for job in world.jobs if job.kind == "merge"]


def test_replicas_are_separated_once_another_host_has_room_and_until_then_the_advice_says_so():
    world = BalancedWorld(hosts=["h1", "h1", "h2"])
    world.grow("n4")
    world.fill_disk("n4")
    world.tick(30)
    [advice] = [each for each in describe_status(world.state()).remedies if "share a host" in each.text]
    assert not world.jobs and advice.steps == [Step("free_disk", ["n4"], then=Step("rebalance"))]
    world.reported = {}
    world.tick(50)
    assert {job.args["by"] for job in world.jobs} == {"host"} and world.held()["n4"] == 12


def test_no_load_is_handed_to_a_full_disk():
    world = BalancedWorld()
    world.fill_disk("n2")
    world.reported["n2"] |= {"disk_full": "No room."}
    hot = heat(world, "n1")
    world.tick(80)
    assert {job.state for job in world.jobs} == {"done"}
    assert {world.book.shard(number).node for number in hot} == {"n1", "n3"}


def test_a_node_that_refuses_writes_gets_no_shards_although_its_disk_has_free_space():
    world = BalancedWorld(replicas=1)
    world.grow("n4")
    world.fill_disk(None)
    world.reported["n4"] |= {"disk_full": "Disk quota exceeded."}
    world.tick(40)
    assert not world.jobs


def test_a_moment_beyond_the_slack_does_not_start_moves_within_it():
    world = BalancedWorld(shards=90, replicas=1)
    grown = [shard.id for shard in world.shards if shard.node == "n1"]
    for factor, seconds in ((1.3, 2), (1.13, 40)):
        world.described = {number: {"bytes": int(factor * SHARD_BYTES)} for number in grown}
        world.tick(seconds)
    assert not world.jobs
