"""The replication protocol under directed schedules and random faults, and that these notice each missing rule."""

from contextlib import ExitStack
from itertools import islice

import pytest
from msgspec.structs import astuple

from shardkv.control.recovery import survivors
from shardkv.control.shards import replicas
from shardkv.control.shards.node_report import TabletReport
from shardkv.topology.documents import SHARDS
from shardkv_node.replication.core.state import HEARTBEAT_S
from shardkv_node.replication.log import storage
from tests.cases import long_only, seeds
from tests.node.replication.mutants import MUTANTS, edits_of
from tests.node.replication.scenarios import Scenario, play
from tests.node.replication.sick_scenarios import SCENARIOS
from tests.node.replication.sim import Storm
from tests.worlds.edits import apply_edits, edited_code

STORMS = 64
RARE_STORMS = {
    "broken_last_copy": 900000033,
    "unapplied_commit": 900000778,
    "rolled_back_and_restarted": 478673074976,
    "rolled_back_and_still_down": 910003734,
    "sound_member_given_up": 910001916,
    "forked_learner": 910004940,
}


@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize("seed", [0, *long_only(1, 2)])
def test_a_directed_schedule(scenario, seed):
    """These are the seeds with which a missing rule must be noticed."""
    play(scenario, [seed])


@pytest.mark.parametrize("first", seeds(0, long=1))
def test_random_faults_and_changes_lose_nothing(first):
    missing = {
        "reads",
        "writes",
        "wipes",
        "rollbacks",
        "second losses",
        "new primaries",
        "snapshots",
        "moves",
        "splits",
        "merges",
    }
    for number in range(4 * STORMS):  # only one in twelve has a merge
        missing -= Storm(first + number).run().keys()
        if number + 1 >= STORMS and not missing:
            break
    assert not missing


@pytest.mark.parametrize("name", RARE_STORMS)
def test_a_rare_storm(name):
    Storm(RARE_STORMS[name]).run()


@pytest.mark.parametrize("batch", seeds(1, long=5, late_lease=215817253814))
def test_random_faults_with_leases_that_outlast_a_takeover(batch):
    """It runs four storms, and more while none has had a leased read."""
    leased = (Storm(4 * batch + number, lease_ms=2500).run()["leased reads"] for number in range(STORMS))
    assert sum(islice(leased, 4)) or any(leased)


def test_each_mutant_fits_the_code():
    assert all(edited_code(edits_of(*mutant)) for mutant in MUTANTS.values())


@pytest.mark.long
@pytest.mark.parametrize("rule", MUTANTS)
def test_a_missing_rule_is_noticed(rule):
    seed = 0
    with ExitStack() as patches:
        apply_edits(patches, edits_of(*MUTANTS[rule]))
        with pytest.raises(AssertionError):
            for scenario in SCENARIOS:
                play(scenario)
            for seed in range(150):
                Storm(seed).run()
    if seed >= STORMS:  # no other test shows that this seed is clean with the rule
        Storm(seed).run()


def test_a_real_loss_is_reported_and_recover_saves_what_remains():
    world = Scenario()
    world.wait(0.5)
    world.connect("ABC")
    for node in world.a, world.b:
        node.disk.take_snapshot()
    world.write(world.a)
    world.appoint(world.a, "AB", 0.8)
    for node in world.a, world.b:
        node.roll_back(0.01)
    world.connect("ACM", "BCM")
    world.wait(1)
    world.connect("ABCM")
    world.wait(10)
    (member,) = world.shard.isr
    assert world.nodes[member].core.status()["lost"] == [1]
    copies = []
    for name, node in world.nodes.items():
        replica = node.state.replicas[1]
        if chain := replica.chain:
            copies.append((name, TabletReport(1, replica.since, "", astuple(chain.end), astuple(chain.data_end))))
    survey = survivors.Survey({name: node.disk for name, node in world.topology.nodes.items()}, {1: copies})
    document, _ = survivors.after_loss(world.shard, survey, 1000)
    world.put(f"{SHARDS}1", document)
    world.wait(2)
    world.heal()
    assert world.checks.values == {b"a": 2}


def test_a_damaged_member_stays_until_the_others_have_synced_the_epoch():
    world = Scenario()
    world.wait(0.5)
    world.b.slow_disk = 1
    world.put(f"{SHARDS}1", replicas.next_epoch(world.shard, ""))
    while (replica := world.c.state.replicas[1]).document != world.shard:
        world.wait(0.001)
    replica.damaged = True
    world.wait(0.5)
    assert world.shard.replica_on("C").since == replica.since
    world.b.slow_disk = 0
    world.wait(3)
    assert world.shard.replica_on("C").since > replica.since
    world.heal()


def test_shards_of_one_group_have_their_own_outcomes():
    world = Scenario(starts=(b"", b"c"))
    world.appoint(world.b)
    world.connect()
    world.appoint(world.c, "AC", 0)
    world.connect("ABC")
    world.b.read([b"a", b"c"])
    world.write(world.b, [b"a", b"c"])
    assert world.checks.seen == {b"a": 1, b"c": 1}
    assert not world.counts["reads"]
    world.heal()


def test_a_follower_whose_engine_is_far_behind_delays_its_answers(monkeypatch):
    monkeypatch.setattr(storage, "BACKLOG_BYTES_MAX", 0)
    world = Scenario()
    world.wait(0.3)
    world.b.disk.stalled_until = world.now + 1
    world.write(world.a)
    assert world.counts["writes"] == 2, "uncommitted data does not count"
    world.wait(HEARTBEAT_S)  # which commits it
    world.write(world.a)
    assert world.counts["writes"] == 2
    world.wait(1)
    assert world.counts["writes"] == 3


def test_no_learner_joins_before_the_only_copy_has_synced_its_position():
    world = Scenario(copies=1)
    only, *added = (world.topology.nodes[name] for name in "ABC")
    world.put(f"{SHARDS}1", replicas.with_learners(world.shard, only, added))
    world.a.slow_disk = 1.5
    while not world.a.state.leaders:
        world.wait(0.001)
    world.wait(1)
    assert world.counts["snapshots"] == 2
    assert world.shard.isr == ["A"]
    world.restart(world.a)
    world.heal()
