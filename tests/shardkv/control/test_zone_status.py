"""The status claims that the loss of a zone is survived only if it has checked that, and says what else to do."""

import itertools
import json
import random

import click
import pytest
from msgspec.structs import replace

from shardkv.cli.admin.cluster_status import cluster_text, judged
from shardkv.cli.admin_options import confirm_exposure
from shardkv.control.commands import commands
from shardkv.control.planning.planner import Plan
from shardkv.control.status.describe import describe_job, describe_status
from shardkv.control.status.status import Process
from shardkv.servers.web.collector import ClusterSample
from shardkv.servers.web.overview import overview
from shardkv.topology.documents import FEATURES, MetaDocument, RouterDocument
from shardkv.topology.remedies import Step
from tests.shardkv.control.replica_world import ReplicaWorld


def zoned_world(zones, **shape):
    """Return a cluster that was placed before its nodes got these zones; "?" is none."""
    world = ReplicaWorld([f"host-{number}" for number in range(len(zones))], **shape)
    set_zones(world, zones)
    return world


def set_zones(world, zones):
    for number, zone in enumerate(zones, 1):
        node = world.book.topology.nodes[f"n{number}"]
        world.book.put(**{f"nodes/{node.name}": replace(node, zone=zone.strip("?"))})


def status_of(world, *, metas="abc", routers="abc", hosts=("m1", "m2", "m3"), changed=None, etcd_zones=None, **more):
    """`hosts`: those of etcd's members. `changed`: fields of processes, by name."""
    processes = [Process(f"etcd-{n}", "etcd", "proxy:1", "serving", host=host) for n, host in enumerate(hosts, 1)]
    for number, zone in enumerate(metas, 1):
        meta = MetaDocument(f"m{number}:7401", FEATURES, zone=zone.strip("?"), etcd_zones=etcd_zones or {})
        world.book.put(**{f"metas/meta-{number}": meta})
        processes.append(Process(f"meta-{number}", "meta", meta.address, "serving"))
    for number, zone in enumerate(routers, 1):
        router = RouterDocument(f"router-{number}", f"r{number}:7400", 1, FEATURES, zone=zone.strip("?"))
        world.book.put(**{f"routers/{router.name}": router})
        processes.append(Process(router.name, "router", router.address, "serving"))
    processes = [replace(each, **(changed or {}).get(each.name, {})) for each in processes]
    return describe_status(world.state(), processes, **more)


def test_three_zones_survive_the_loss_of_any_one():
    status = status_of(zoned_world("abc"))
    survival = status.zone_survival
    assert (survival.loss, survival.reasons, status.advice) == ("survived", [], [])
    assert [(zone.name, zone.nodes, zone.processes, zone.loss) for zone in survival.zones] == [
        (name, [f"n{n}"], [f"etcd-{n}", f"meta-{n}", f"router-{n}"], "survived") for n, name in enumerate("abc", 1)
    ]
    assert [node.zone for node in status.nodes] == ["a", "b", "c"]
    assert "The cluster survives the loss of any one zone." in cluster_text({"cluster": judged(status)})


def test_the_page_shows_no_verdict_from_before_the_metadata_was_lost():
    status = status_of(zoned_world("abc"))
    assert json.loads(overview(ClusterSample(0, [], status, [])))["zones"]["loss"] == "survived"
    assert json.loads(overview(ClusterSample(0, [], status, [], problem="No answer.")))["zones"] is None


def test_a_cluster_without_zones_hears_nothing_of_them():
    status = status_of(zoned_world("???"), metas="???", routers="???")
    assert status.zone_survival is None
    assert "zone" not in cluster_text({"cluster": judged(status)})


@pytest.mark.parametrize(
    ("zones", "options", "loss", "reason"),
    [
        ("ab?", {}, "unknown", "zone of n3 is not known. Restart n3 with `--zone`"),
        ("???", {}, "unknown", "zone of n1, n2, n3 is not known"),
        ("aab", {}, "not survived", "add-node`, start the node in another zone"),
        ("abc", {"routers": "aa"}, "not survived", "routers in at least two zones"),
        ("abc", {"routers": "a?"}, "unknown", "Restart router-2 with `--zone`"),
        ("abc", {"routers": ""}, "not survived", "without a router"),
        ("abc", {"metas": "a", "hosts": []}, "not survived", "metadata processes in at least two zones"),
        ("abc", {"metas": "aab"}, "not survived", "members of etcd in three zones"),
        ("abc", {"hosts": ["m1"]}, "not survived", "members of etcd in three zones"),
        ("abc", {"hosts": ["m1", "m2", "far"]}, "unknown", "zone of etcd-3 is not known"),
        ("abc", {"changed": {"etcd-3": {"is_learner": True}}}, "not survived", "majority of etcd"),
        ("abc", {"changed": {"etcd-2": {"state": "not answering"}}}, "not survived", "Start etcd-2."),
        ("abc", {"changed": {"etcd-2": {"alarm": "etcd is full."}}}, "not survived", "etcd is full."),
        ("abc", {"store_problem": "Timeout."}, "unknown", "store cannot be reached"),
    ],
)
def test_what_stands_in_the_way_is_named(zones, options, loss, reason):
    status = status_of(zoned_world(zones), **options)
    (found,) = status.zone_survival.reasons
    assert status.zone_survival.loss == loss
    assert reason in found.text
    assert found.text in cluster_text({"cluster": judged(status)})


def test_a_member_of_etcd_gets_its_zone_from_the_configuration_its_address_or_its_pod():
    hosts = ["far", "n2", "meta-3.kv-meta.default.svc", "far"]
    changed = {"etcd-3": {"name": "meta-3"}, "etcd-4": {"name": "meta-1"}}
    status = status_of(zoned_world("abc"), hosts=hosts, changed=changed, etcd_zones={"etcd-1": "d"})
    assert [each.zone for each in status.processes if each.role == "etcd"] == ["d", "b", "c", ""]


def test_a_keyspace_with_one_copy_is_at_risk_until_the_advice_is_taken():
    world = zoned_world("abc", replicas=1)
    survival = status_of(world).zone_survival
    assert survival.reasons[0].steps == [Step("set_replicas", keyspace="default", replicas=3)]
    world.ask("set_replicas", keyspace="default", replicas=3)
    world.finish()
    assert status_of(world).zone_survival.loss == "survived"


@pytest.mark.parametrize(("zones", "replicas"), [("aabbcc", 3), ("aaaabc", 3), ("aaabbcc", 5)])
def test_the_advised_rebalance_makes_the_loss_of_a_zone_survivable(zones, replicas):
    world = zoned_world(zones, replicas=replicas)
    status = status_of(world)
    assert status.zone_survival.loss == "not survived"
    assert [each.steps for each in [*status.zone_survival.reasons, *status.remedies]] == [[Step("rebalance")]] * 2
    assert "share a zone" in status.advice[0]
    world.ask("rebalance")
    world.finish()
    job = describe_job(world.state(), world.jobs[0])
    assert job.bytes_done == job.bytes_total == sum(move.bytes for move in job.moves) > 0
    assert job.shards_total == len(job.done)
    status = status_of(world)
    assert (status.zone_survival.loss, status.advice) == ("survived", [])


def test_no_rebalance_is_advised_on_one_host_while_a_node_is_down():
    world = ReplicaWorld("aaa")
    world.fail("n2")
    assert not [each for each in describe_status(world.state()).remedies if Step("rebalance") in each.steps]


def test_only_the_zone_of_a_failed_node_can_still_be_lost():
    world = zoned_world("abc")
    world.fail("n2")
    survival = status_of(world).zone_survival
    assert [zone.loss for zone in survival.zones] == ["not survived", "survived", "not survived"]
    assert [each.steps for each in survival.reasons] == [[Step("start", ["n2"])]]


def test_a_verdict_holds_wherever_the_nodes_without_a_zone_are():
    rng, seen = random.Random(1), set()
    for replicas in (3, 5):
        world = zoned_world("?????", shards=2, replicas=replicas)
        for _ in range(40):
            zones = rng.choices("abc?", k=5)
            set_zones(world, zones)
            world.down = {f"n{rng.randint(1, 15)}"}
            outcomes = set()
            for actual in itertools.product(*(zone.replace("?", "abcdefgh"[: 3 + zones.count("?")]) for zone in zones)):
                left = [{f"n{n}" for n, zone in enumerate(actual, 1) if zone != lost} - world.down for lost in actual]
                outcomes.add(all(len(up & {*each.isr}) >= each.min_isr for up in left for each in world.shards))
            loss = status_of(world).zone_survival.loss
            assert loss == "unknown" or outcomes == {loss == "survived"}, (zones, world.down)
            assert loss != "unknown" or "?" in zones
            seen.add(loss)
    assert len(seen) == 3


@pytest.mark.parametrize(
    ("zones", "request_", "is_exposed"),
    [
        ("abca", {"kind": "remove", "node": "n3"}, True),
        ("abca", {"kind": "remove", "node": "n1"}, False),
        ("????", {"kind": "remove", "node": "n3"}, False),
        ("abca", {"kind": "replicas", "keyspace": "default", "replicas": 1}, True),
        ("abca", {"kind": "move", "shards": [1], "node": "n4", "source": "n2"}, True),
        ("abca", {"kind": "move", "shards": [1], "node": "n4", "source": "n1"}, False),
    ],
)
def test_a_plan_names_the_shards_that_lose_their_third_zone(zones, request_, is_exposed):
    world = zoned_world(zones, shards=1)
    assert sorted(world.book.topology.shards[1].holders) == ["n1", "n2", "n3"]
    plan = commands.plan(world.state(), request_)
    assert plan.moves
    assert plan.exposed == [1] * is_exposed


def test_giving_up_a_zone_is_asked_about(monkeypatch, capsys):
    monkeypatch.setattr("sys.stdin.isatty", lambda: False)
    with pytest.raises(click.UsageError, match="pass --yes"):
        confirm_exposure(Plan([], 0, 0, exposed=[7]), yes=False, undo="")
    assert "the loss of one zone would make shard 7 unavailable" in capsys.readouterr().err
