"""Gathered primaries: where they go, when they spread, what they leave alone, and what the operator sees."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from shardkv.control.controller import Controller
from shardkv.control.planning.gatherers import choose_gatherers
from shardkv.control.planning.node_profiles import NodeProfile
from shardkv.control.status.describe import describe_status
from shardkv.errors import InvalidArgument
from shardkv.metrics import Latency, Pressure
from shardkv.topology.documents import GatheringDocument, decode_document
from tests.shardkv.control.replica_world import ReplicaWorld

MINUTE_MS = 60_000
EVEN = {"n1": 4, "n2": 4, "n3": 4}


class GatheringWorld(ReplicaWorld):
    def __init__(self, hosts="abc", *, shards=12, gathers=True, **settings):
        self.load_of = lambda name, led: 0.0
        """Returns the load of a node that leads this many shards."""
        self.ops_of = lambda shard: 0.0
        self.handovers = 0
        super().__init__(hosts, shards=shards)
        self.change(**{"auto_balance": True, "gather_primaries": gathers} | settings)
        self.tick(10)
        self.handovers = 0

    def change(self, **settings):
        self.ask("change_settings", changed=settings)

    def reports(self):
        reports = []
        for report in super().reports():
            load = self.load_of(report.name, len(report.shards))
            shards = [replace(each, ops_s=self.ops_of(each.shard)) for each in report.shards]
            reports.append(replace(report, shards=shards, busy=load or 0.0, load=load, mean_load=load))
        return reports

    def _next(self, shard):
        after = super()._next(shard)
        self.handovers += bool(shard.successor) and after.node != shard.node
        return after

    def set_load(self, per_shard):
        self.load_of = lambda name, led: per_shard * led

    def wait(self, minutes):
        self.tick(round(minutes * 6), step_ms=10_000)

    def restart_controller(self):
        self.controller = Controller(self.controller.new_change_id)

    def update_node(self, name, **fields):
        self.book.put(**{f"nodes/{name}": replace(self.book.topology.nodes[name], **fields)})

    def status(self):
        return describe_status(self.state())


# Where they go


@pytest.mark.parametrize(
    ("hosts", "shards", "per_host"),
    [("abc", 12, [1]), ("abcd", 16, [1, 1]), ("abc" * 3, 18, [1, 1, 1]), ("abc" * 4, 24, [1, 1, 2])],
)
def test_they_gather_on_the_fewest_nodes_and_on_different_machines(hosts, shards, per_host):
    world = GatheringWorld(hosts, shards=shards)
    world.tick(20, step_ms=MINUTE_MS)  # the balance evens out the sizes of four nodes
    jobs, world.handovers = world.jobs, 0
    assert sorted(Counter(world.book.topology.nodes[name].host for name in world.led()).values()) == per_host
    world.tick(10, step_ms=5 * MINUTE_MS)
    assert not world.handovers and world.jobs == jobs


def test_they_gather_in_different_zones():
    world = GatheringWorld("abcdefghi", shards=18, gathers=False, auto_balance=False)
    for copyset in {frozenset(shard.holders) for shard in world.shards}:
        for name, zone in zip(sorted(copyset), "xyz", strict=True):
            world.update_node(name, zone=zone)
    world.change(gather_primaries=True)
    world.tick(10)
    assert sorted(world.book.topology.nodes[name].zone for name in world.led()) == [*"xyz"]


def test_any_choice_meets_every_group_needs_each_node_and_stays():
    for seed in range(100):
        rng = random.Random(seed)
        profiles = {f"n{n}": NodeProfile(rng.choice("xy"), rng.choice("abcd")) for n in range(rng.randint(3, 12))}
        groups = {frozenset(rng.sample([*profiles], rng.choice([1, 3, 3, 3]))) for _ in range(rng.randint(1, 12))}
        chosen = choose_gatherers(groups, rng.sample([*profiles], 2), Counter(), profiles)
        assert all(group & {*chosen} for group in groups)
        assert all({name} in [group & {*chosen} for group in groups] for name in chosen)
        assert choose_gatherers(groups, chosen, Counter(), profiles) == chosen


def test_without_the_setting_nothing_gathers_and_turning_it_off_spreads():
    assert GatheringWorld(gathers=False).led() == EVEN
    world = GatheringWorld()
    world.change(gather_primaries=False)
    world.tick()
    assert world.led() == EVEN and not world.book.topology.revision_of("gathering")


# When they spread


def test_a_busy_node_gives_away_busy_shards_at_once_and_gets_them_back_after_a_long_calm():
    world = GatheringWorld()
    world.set_load(0.59 / 12)
    world.tick(5)
    assert len(world.led()) == 1
    hot = [shard.id for shard in world.shards[-3:]]
    world.ops_of = lambda shard: 500.0 if shard in hot else 1.0
    world.set_load(0.61 / 12)
    world.tick(2, step_ms=1)
    assert world.led() == EVEN and len({world.book.shard(number).node for number in hot}) > 1
    world.wait(30)  # each node has a third of that load, which is no calm
    world.set_load(0.01)
    world.wait(9.5)
    assert world.led() == EVEN
    world.wait(1)
    assert len(world.led()) == 1


def test_a_node_that_refuses_requests_is_busy_at_any_load():
    world = GatheringWorld()
    world.reported = {name: {"pressure": Pressure({"reads": 1})} for name in world.led()}
    world.tick(2)
    assert world.led() == EVEN


def test_a_busy_follower_or_cluster_starts_no_handovers():
    world = GatheringWorld()
    world.load_of = lambda name, led: 0.0 if led else 1.0
    world.tick(5)
    assert not world.handovers
    world = GatheringWorld(gathers=False)
    world.set_load(0.1)
    world.change(gather_primaries=True)
    world.tick(10)
    assert not world.handovers


@pytest.mark.parametrize("period_minutes", [3, 12, 45])
def test_a_load_that_comes_again_and_again_leaves_them_spread(period_minutes):
    world = GatheringWorld(shards=3)
    for period in range(10):
        world.handovers = 0
        world.set_load(0.5)
        world.tick(3)
        world.set_load(0)
        world.tick(period_minutes, step_ms=MINUTE_MS)
        assert period < 5 or not world.handovers


@pytest.mark.parametrize("hold_ms", [0, 10 * MINUTE_MS])
def test_a_steady_load_that_only_fits_three_caches_gets_ever_rarer_attempts(hold_ms):
    world = GatheringWorld(shards=3, balance_hold_ms=hold_ms)
    world.load_of = lambda name, led: 1.0 if led > 1 else 0.0
    world.tick(256, step_ms=max(1000, hold_ms))
    assert 0 < world.handovers <= 4 * 8


def test_a_gathering_that_has_lasted_resets_the_calm():
    world, calms = GatheringWorld(shards=3), []
    for minutes in (1, 15, 100):
        world.tick(minutes, step_ms=MINUTE_MS)
        world.set_load(0.5)
        world.tick(2)
        world.set_load(0)
        calms.append(world.book.topology.gathering.calm_ms / MINUTE_MS)
    assert calms == [10, 20, 10]


@pytest.mark.long
def test_a_hundred_nodes_spread_without_pauses():
    world = GatheringWorld([f"h{number % 25}" for number in range(100)], shards=1200, auto_balance=False)
    world.tick(30)
    hosts = Counter(world.book.topology.nodes[name].host for name in world.led())
    assert hosts.total() <= 40 and max(hosts.values()) <= 2
    world.set_load(0.03)
    world.tick(12, step_ms=1)
    assert len(world.led()) == 100 and max(world.led().values()) <= 16


# Failures


def test_a_new_controller_continues_where_the_last_one_was():
    world = GatheringWorld("abc" * 2)
    world.restart_controller()
    world.unheard = {*world.led()}  # their reports come last
    world.tick(5)
    world.unheard = set()
    world.tick(10)
    assert not world.handovers
    world.set_load(0.5)
    world.tick(2)
    world.set_load(0)
    world.restart_controller()
    world.wait(9)
    assert len(world.led()) == 6
    world.wait(2)
    assert len(world.led()) == 2


def test_a_new_controller_relieves_a_busy_node_as_soon_as_the_followers_report():
    world = GatheringWorld()
    world.restart_controller()
    world.unheard = {*EVEN} - {*world.led()}
    world.set_load(0.5)
    world.tick(2, step_ms=1)
    world.unheard = set()
    world.tick(step_ms=1)
    assert world.led() == EVEN


def test_a_wall_clock_that_jumps_neither_shortens_nor_prolongs_the_calm(monkeypatch):
    world, tick, rng = GatheringWorld(), Controller.tick, random.Random(0)
    monkeypatch.setattr(Controller, "tick", lambda *arguments: tick(*arguments[:3], rng.randrange(1 << 42)))
    world.set_load(0.5)
    world.tick(2)
    world.set_load(0)
    world.wait(9)
    assert world.led() == EVEN
    world.wait(2)
    assert len(world.led()) == 1


def test_a_rolling_restart_hands_nothing_back():
    world = GatheringWorld()
    for name in EVEN:
        world.down = {name}
        world.tick(5)
        assert len(world.led()) == 1 and name not in world.led()
        world.handovers, world.down = 0, set()
        world.update_node(name, incarnation=2)
        world.tick(10)
        assert not world.handovers


def test_the_last_load_of_a_frozen_node_does_not_keep_them_spread():
    world = GatheringWorld()
    (frozen,) = world.led()
    world.set_load(0.5)
    world.tick()
    world.set_load(0)
    world.fail(frozen)
    world.wait(11)
    assert len(world.led()) == 1 and frozen not in world.led()


def test_a_damaged_replica_gathers_nothing():
    world = GatheringWorld()
    (gatherer,), number = world.led(), world.shards[0].id
    world.reported = {gatherer: {"damaged": [number]}}
    world.tick(10)
    assert world.book.shard(number).node != gatherer and world.handovers <= 12


# Other movers


def test_neither_the_balance_nor_a_rebalance_evens_out_their_load():
    world = GatheringWorld()
    world.ops_of = lambda shard: 1000.0
    world.wait(3)
    assert not world.jobs
    world.ask("rebalance")
    world.finish()
    assert not world.jobs[0].moves and not world.handovers


@pytest.mark.parametrize("auto_balance", [True, False])
def test_a_shard_that_was_moved_by_hand_stays_until_a_rebalance(auto_balance):
    world = GatheringWorld(auto_balance=auto_balance)
    (gatherer,), shard = world.led(), world.shards[0]
    target = next(name for name in shard.holders if name != gatherer)
    world.ask("move_shard", shard=shard.id, node=target)
    world.wait(15)
    assert world.led() == {gatherer: 11, target: 1}
    world.ask("rebalance")
    world.tick(5)
    assert world.led() == {gatherer: 12}


def test_a_shard_that_was_moved_by_hand_draws_no_others_after_it():
    world = GatheringWorld()
    (gatherer,), shard = world.led(), world.shards[0]
    target = next(name for name in shard.holders if name != gatherer)
    world.ask("move_shard", shard=shard.id, node=target)
    world.finish()
    world.restart_controller()
    world.unheard = {gatherer}  # its report comes last
    world.tick()
    world.unheard = set()
    world.tick(10)
    assert world.led() == {gatherer: 11, target: 1}


def test_a_busy_node_keeps_the_shards_that_were_moved_to_it_by_hand():
    world = GatheringWorld()
    (gatherer,), numbers = world.led(), [shard.id for shard in world.shards[:4]]
    for number in numbers:
        world.ask("move_shard", shard=number, node=next(name for name in EVEN if name != gatherer))
        world.finish()
        world.ask("move_shard", shard=number, node=gatherer)
        world.finish()
    world.set_load(0.5)
    world.tick(2)
    assert world.led() == EVEN and {world.book.shard(number).node for number in numbers} == {gatherer}


def test_a_drained_gatherer_is_emptied_and_another_follows():
    world = GatheringWorld("abcd")
    ((drained, _),) = world.led().most_common(1)
    world.ask("remove_node", name=drained)
    world.finish()
    world.tick(5)
    assert drained not in world.held() and len(world.led()) == 1


def test_a_busy_node_is_relieved_in_the_middle_of_a_drain():
    world = GatheringWorld("abcd", shards=24, changes_per_node=1)
    world.ask("remove_node", name=next(name for name in world.held() if name not in world.led()))
    world.tick(2)
    world.set_load(0.5)
    world.tick(2, step_ms=1)
    assert world.jobs[0].state == "running" and max(world.led().values()) <= 9
    world.finish()


# Settings and status


def test_the_setting_needs_auto_spread():
    for gathers, changed in ((True, {}), (False, {"gather_primaries": True})):
        with pytest.raises(InvalidArgument, match="needs auto_spread"):
            GatheringWorld(gathers=gathers).change(auto_spread=False, **changed)


def test_the_status_says_whether_they_are_gathered_and_finds_no_fault_in_that():
    usual = GatheringWorld(gathers=False).status()
    assert usual.primaries_gathered is None
    world = GatheringWorld()
    world.ops_of = lambda shard: 1000.0
    world.set_load(0.04)
    large_batches = Latency(window_s=15, requests=50, p50_s=0.2, p99_s=0.3, slow_requests=50, paused_s=0)
    world.reported = {name: {"latency": large_batches} for name in world.led()}
    status = world.status()
    assert (status.primaries_gathered, status.advice, status.notes) == (True, usual.advice, usual.notes)
    assert not any(node.slow for node in status.nodes)
    world.set_load(0.5)
    world.tick(2)
    status = world.status()
    assert status.primaries_gathered is False and any("calm for 10 min" in note for note in status.notes)


def test_a_decision_of_format_1_is_read():
    stored = b"\x82\xabis_gathered\xc3\xa7calm_ms\xce\x00\x12O\x80"
    assert decode_document("gathering", stored) == GatheringDocument(is_gathered=True, calm_ms=20 * MINUTE_MS)
