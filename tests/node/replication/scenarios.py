"""Schedules that random faults rarely produce. A is the primary of shard 1, and B and C follow.

Nodes reach the metadata store only where a scenario says so; otherwise they see just the views that it shows them.
"""

import itertools

from shardkv.control.shards import replicas, shard_changes
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.topology.documents import SHARDS
from shardkv_node.replication.core.state import Phase
from tests.node.replication.sim import Simulation
from tests.node.replication.sim_node import Node

DAY_MS = 86_400_000


class Scenario(Simulation):
    def __init__(self, seed=0, **options):
        super().__init__(seed, **options)
        self.a, self.b, self.c = (self.nodes[name] for name in "ABC")
        self.retained_bytes = 1 << 30
        self.wait(3.2)
        self.write(self.a)

    @property
    def shard(self):
        return self.topology.shards[1]

    def connect(self, *groups):
        """Cut all links but those within each group of letters. M is the metadata store."""
        kept = {pair for group in groups for pair in itertools.product(group, group)}
        everyone = itertools.permutations([*self.nodes, "meta"], 2)
        self.cuts = {(one, other) for one, other in everyone if (one[0].upper(), other[0].upper()) not in kept}

    def write(self, node, keys=(b"a",)):
        node.write(keys)
        self.wait(0.15)

    def read(self, node, keys=(b"a",)):
        node.read(keys)
        self.wait(0.15)

    def appoint(self, node, isr="ABC", wait_s=0.2):
        shard = replicas.appointed(replicas.with_isr(self.shard, isr), self.topology.nodes[node.name])
        self.put(f"{SHARDS}1", shard)
        node.on_view(self.topology)
        self.wait(wait_s)

    def restart(self, node):
        node.crash(0.01)
        self.wait(0.02)


def deposed_primary_is_read(s):
    s.connect("BC")
    s.appoint(s.b, "BC")
    s.write(s.b)
    s.connect("ABC")
    s.read(s.a)
    assert not s.counts["reads"]


def primary_and_a_follower_are_replaced_while_paused(s):
    """The survivor goes on with a new node. So a majority of the old replicas never hears of its epoch (P7)."""
    s.nodes["D"] = Node(s, "D")
    s.connect("CDM", "AB")
    s.a.paused_until = s.b.paused_until = s.now + 6
    s.appoint(s.c)  # as a repair does
    builder = MetaTxnBuilder(s.topology)
    shard_changes.begin_move(builder, s.shard, "D", change="c1", leaving="A", job=1)
    s.apply(builder.txn())
    s.wait(5.5)
    s.write(s.nodes[s.shard.node])
    assert s.counts["writes"] == 2
    s.wait(0.2)
    s.read(s.a)
    assert not s.counts["reads"]


def deposed_primary_reaches_a_follower(s):
    s.connect("BC")
    s.a.disk.raise_term(9)
    s.write(s.a)
    s.appoint(s.b, "BC", 0.09)
    s.connect("AC")
    s.wait(1)
    s.checks.check_disks()


def deposed_primary_reaches_a_restarted_follower(s):
    s.connect("BC")
    s.a.disk.raise_term(9)
    s.write(s.a)
    s.appoint(s.b, "BC", 0.09)
    s.connect("AC")
    s.restart(s.c)
    s.wait(1)
    s.checks.check_disks()
    assert not s.c.state.replicas


def two_primaries_issue_one_version(s):
    s.connect()
    s.appoint(s.b)
    s.appoint(s.c)
    s.connect("ABC")
    s.wait(1)
    assert s.b.state.replicas[1].chain.end == s.c.state.replicas[1].chain.end


def old_primary_returns_with_an_uncommitted_write(s):
    s.connect("BC")
    s.write(s.a)
    s.appoint(s.b, "BC")
    s.write(s.b)
    s.write(s.b)
    s.heal()
    assert not s.counts["snapshots"]


def learner_matches_part_of_its_log(s):
    s.connect("AB")
    s.cuts |= {("B", "A")}
    s.write(s.a)
    s.connect("BC")
    s.appoint(s.a)
    s.appoint(s.b, "BC")
    s.write(s.b)


def successor_has_a_lower_term(s):
    s.a.disk.raise_term(9)
    s.write(s.a)
    s.appoint(s.b)
    s.write(s.b)
    assert s.b.disk.term == s.c.disk.term == 9


def successor_is_read_before_its_first_commit(s):
    s.a.write([b"a"])
    while s.a.writing:
        s.wait(0.001)
    s.b.slow_disk = 1
    s.appoint(s.b)
    s.read(s.b)


def successor_has_a_slower_clock(s):
    s.a.skew_ms += 40_000
    s.read(s.a)
    s.appoint(s.b)
    s.read(s.b)
    assert s.counts["reads"] == 2


def removal_is_lost(s):
    s.connect("AB")
    s.wait(1.1)
    s.write(s.a)
    assert s.counts["writes"] == 1


def addition_is_not_answered(s):
    s.connect("ABC")
    s.cuts.remove(("A", "meta"))
    s.appoint(s.a, "AB", 0.6)
    assert s.shard.isr == ["A", "B", "C"]
    s.connect("AB")
    s.write(s.a)


def addition_arrives_after_a_restart(s):
    s.connect("ABC")
    s.appoint(s.a, "AB")
    s.connect("AB")
    s.restart(s.a)
    s.a.on_view(s.topology)
    s.wait(0.3)
    s.write(s.a)
    s.put(f"{SHARDS}1", replicas.with_isr(s.shard, "ABC"))
    assert s.counts["writes"] == 1


def learner_is_far_behind_a_new_primary(s):
    s.connect("AB")
    s.appoint(s.a, "AB")
    s.write(s.a)
    s.connect("BCM")
    s.c.slow_disk = 1
    s.appoint(s.b, "AB", 1)


def learner_is_the_only_one_left(s):
    s.connect("AB")
    s.appoint(s.a, "AB")
    s.write(s.a)
    s.connect("BC", "CM")
    s.wait(3)
    assert s.shard.node == "A"


def slow_learner_crashes(s):
    s.connect("AB")
    s.appoint(s.a, "AB")
    s.write(s.a)
    s.write(s.a)
    s.connect("ABC")
    s.c.slow_disk = 1.4
    s.wait(0.8)
    s.c.disk.unsynced = []
    s.restart(s.c)


def snapshot_arrives_late(s):
    s.appoint(s.a)
    snapshot = s.a.pin(1)
    s.appoint(s.a)
    s.connect()
    s.restart(s.c)
    s.c.on_view(s.topology)
    s.c.install(s.c.state.replicas[1], snapshot)
    s.wait(0.2)
    s.checks.check_disks()


def target_of_a_move_cannot_be_added(s):
    s.put(f"{SHARDS}1", replicas.without_followers(s.shard, "BC"))
    s.wait(1)
    builder = MetaTxnBuilder(s.topology)
    shard_changes.begin_move(builder, s.shard, "B", change="c1", leaving="A", job=1)
    s.cuts = {("A", "meta")}
    s.apply(builder.txn())
    s.wait(2)
    assert replicas.moved(s.shard, s.shard.holders) is None


def isolated_primary_loses_its_disk(s):
    s.connect("AM")
    s.wait(1.4)
    s.a.crash(1, wipe=True)


def one_member_is_left(s):
    s.connect()
    s.appoint(s.a, "A")
    assert s.a.state.leaders[1].phase is Phase.BLOCKED


def two_disks_are_lost(s):
    s.a.crash(1, wipe=True)
    s.b.crash(2, wipe=True)


def isolated_follower_takes_nothing_over(s):
    s.connect("ABM", "CM")
    s.cuts.add(("A", "meta"))
    s.wait(3)
    assert s.shard.node == "A"


def primary_cannot_remove_a_follower(s):
    s.connect("AB", "BCM")
    s.wait(7)
    assert s.shard.node != "A"
    assert s.nodes[s.shard.node].served


def primary_loses_a_follower_and_the_store(s):
    s.connect("AB", "BM")
    s.wait(7)
    assert (s.shard.node, s.shard.isr) == ("B", ["A", "B"])
    assert s.b.served


def primary_loses_a_joining_learner_and_the_store(s):
    s.connect("ABC")
    s.appoint(s.a, "AB", 0.6)
    s.connect("AB", "BM")
    s.wait(7)
    assert s.b.served


def primary_accepts_no_connections(s):
    call = s.call
    s.call = lambda node, name, handle, done: (
        node.later(0, done, None) if name == "A" else call(node, name, handle, done)
    )
    s.wait(4.5)
    assert (s.shard.isr, s.shard.epoch) == (["B", "C"], 2)
    s.call = call


def primary_disk_hangs(s):
    s.a.slow_disk = 10
    s.write(s.a)
    s.wait(3.6)
    assert s.b.served


def follower_disk_hangs(s):
    s.b.slow_disk = 10
    s.write(s.a)
    s.wait(2.5)
    assert s.shard.isr == ["A", "C"]
    assert s.a.served


def no_request_waits_long(s):
    results = []
    s.connect()
    s.a.write([b"a"])
    s.a.core.primary.confirm([s.a.served[1]], results.append)
    s.wait(1.5)
    assert (results, s.a.writing, s.a.served, s.counts["writes"]) == ([False], False, {}, 1)


def all_nodes_are_suspended(s):
    for node in s.nodes.values():
        node.paused_until = s.now + 2.5
        s.at(1, node.disk.advance_clock, node.disk.time_ms() + DAY_MS)
    s.wait(4)
    assert (s.shard.epoch, s.shard.isr) == (1, ["A", "B", "C"])


def one_clock_jumps_ahead(s):
    wrong, *others = s.random.sample(list(s.nodes.values()), 3)
    before = wrong.skew_ms
    wrong.skew_ms += DAY_MS
    s.wait(4)
    assert wrong.name not in s.shard.isr
    assert s.nodes[s.shard.node].served
    assert all(node.skew_ms < before + 1000 and list(node.core.clocks.ahead_ms()) == [wrong.name] for node in others)
    wrong.skew_ms = before


def one_clock_is_behind(s):
    late = s.random.choice(list(s.nodes.values()))
    late.skew_ms -= DAY_MS
    s.wait(1)
    assert max(node.skew_ms for node in s.nodes.values()) - late.skew_ms < 1000


def node_shuts_down(s):
    s.a.core.leave()
    s.wait(1)
    assert s.a.core.has_left
    assert s.shard.isr == ["B", "C"]
    s.restart(s.a)


SCENARIOS = [value for value in list(globals().values()) if getattr(value, "__module__", "") == __name__][1:]


def play(scenario, seeds=range(3)):
    for seed in seeds:
        world = Scenario(seed)
        scenario(world)
        world.heal()
