"""Machines with several nodes: the verdict about their loss, their repair, their return and their removal."""

import json
import random
from collections import Counter

import click
import pytest
from msgspec.structs import replace

from shardkv.admin.replica_calls import ReplicaCalls
from shardkv.cli.admin.cluster_status import cluster_text, judged
from shardkv.cli.admin_options import confirm_exposure, show_plan
from shardkv.control.commands import commands
from shardkv.control.status.describe import describe_status
from shardkv.control.status.status import Process
from shardkv.errors import DeadlineExceeded, InvalidArgument
from shardkv.servers.web.collector import ClusterSample
from shardkv.servers.web.exposition import exposition
from shardkv.servers.web.overview import overview
from shardkv.topology.documents import FEATURES, ClusterDocument, MetaDocument
from shardkv.topology.remedies import Step, advice_of
from tests.shardkv.control.replica_world import ReplicaWorld


def world_of(hosts, addresses=None, *, settings=None, **shape):
    """Node n1 is on the first of `hosts`, and so on. By default, the name of a machine is also its address."""
    world = ReplicaWorld(hosts, **shape)
    for number, address in enumerate(addresses or hosts, 1):
        node = world.book.topology.nodes[f"n{number}"]
        world.book.put(**{f"nodes/{node.name}": replace(node, address=f"{address}:{number}")})
        world.reported[node.name] = {"busy": 0.0}
    world.book.put(cluster=ClusterDocument("id", len(hosts), "hash", 1, [], replicas=3))
    world.ask("change_settings", changed={"auto_balance": True, **(settings or {})})
    return world


def status_of(world, *, etcd="abc", meta="abc", router="abc", stopped="", **more):
    processes = [
        Process(f"{role}-{number}", role, f"{host}:1", "not answering" if host in stopped else "serving")
        for role, hosts in {"etcd": etcd, "meta": meta, "router": router}.items()
        for number, host in enumerate(hosts, 1)
    ]
    processes = [replace(each, problem="Refused." * (each.state != "serving")) for each in processes]
    return describe_status(world.state(), processes, **more)


def steps_of(world):
    """Return the first advised step for each machine that has advice."""
    machines = status_of(world).machine_survival.machines
    return {each.name: each.advice.steps[0] for each in machines if each.advice}


def stay_away(world, *nodes):
    world.fail(*nodes)
    world.tick(step_ms=600_000)
    world.tick(30)


def after_a_long_absence(**settings):
    world = world_of("abcabc", settings=settings)
    stay_away(world, "n1", "n4")
    world.down.clear()
    return world


class WorldAdmin(ReplicaCalls):
    """Asks the world instead of a server."""

    def __init__(self, world, **processes):
        self._connection, self._timeout_s = self, 0.001
        self._world, self._processes = world, processes

    def query(self, verb, kind, **options):
        return status_of(self._world, **self._processes)


# The verdict


def test_three_machines_survive_the_loss_of_any_one():
    status = status_of(world_of("abcabc"))
    assert (status.machine_survival.loss, status.advice, status.notes) == ("survived", [], [])
    first = status.machine_survival.machines[0]
    assert (first.name, first.nodes, first.processes) == ("a", ["n1", "n4"], ["etcd-1", "meta-1", "router-1"])
    assert "The cluster survives the loss of any one machine." in cluster_text({"cluster": judged(status)})


@pytest.mark.parametrize(("hosts", "address"), [("aaa", "a"), ("aab", "unix:/run/node")])
def test_a_cluster_on_one_machine_hears_nothing_of_machines(hosts, address):
    status = status_of(world_of(hosts, [address] * 3), etcd="", meta="a", router="a")
    assert status.machine_survival is None
    assert "machine" not in cluster_text({"cluster": judged(status)})


@pytest.mark.parametrize(
    ("hosts", "options", "machines", "reason"),
    [
        ("aab", {}, "a", "Three machines with enough nodes are needed"),
        ("abc", {"router": "bb"}, "b", "routers on at least two machines"),
        ("abc", {"meta": "x", "etcd": ""}, "x", "metadata processes on at least two machines"),
        ("abc", {"etcd": "aab"}, "a", "etcd on three machines"),
        ("abc", {"stopped": "b"}, "ac", "Start etcd-2."),
        ("abc", {"store_problem": "Timeout."}, "abc", "store cannot be reached"),
    ],
)
def test_each_machine_that_cannot_be_spared_has_one_advice(hosts, options, machines, reason):
    status = status_of(world_of(hosts), **options)
    advised = [each for each in status.machine_survival.machines if each.loss != "survived"]
    assert [each.name for each in advised] == [*machines]
    assert not status.machine_survival.safe
    for each in advised:
        assert reason in each.advice.text
        assert cluster_text({"cluster": judged(status)}).count(each.advice.text) == 1


def test_the_verdict_is_what_happens_when_the_machine_fails():
    rng, seen = random.Random(1), Counter()
    for _ in range(40):
        world = world_of("ab" + "".join(rng.choices("abcd", k=4)), shards=4, replicas=rng.choice([1, 3, 3, 5]))
        world.fail(*rng.sample(sorted(world.held()), rng.choice([0, 0, 1])))
        machine = rng.choice(status_of(world).machine_survival.machines)
        world.fail(*machine.nodes)
        assert (machine.loss == "survived") == (status_of(world).keyspaces[0].unavailable == 0)
        seen[machine.loss] += 1
    assert min(seen["survived"], seen["not survived"]) > 5


def test_pods_are_on_the_machines_that_they_name():
    world, processes = world_of("abc", "xyz"), []
    for number, machine in enumerate("aab"):
        name = f"meta-{number}"
        processes.append(Process(name, "meta", f"pod-{number}:1", "serving"))
        world.book.put(**{f"metas/{name}": MetaDocument(f"pod-{number}:1", FEATURES, machine=machine)})
        processes.append(Process(name, "etcd", "proxy:1", "serving", host=f"{name}.kv.svc"))
        processes.append(Process(f"router-{number}", "router", f"{'xyz'[number]}:1", "serving"))
    machines = describe_status(world.state(), processes).machine_survival.machines
    assert [each.loss for each in machines] == ["not survived", "survived", "survived"]


def test_two_names_at_one_address_put_the_verdict_in_doubt():
    status = status_of(world_of("axb", "aab"))
    (text,) = status.advice
    assert "nodes at a name different machines (a, x)" in text and "`--host a`" in text
    assert (status.machine_survival.loss, status.machine_survival.safe) == ("unknown", False)


@pytest.mark.parametrize(
    ("hosts", "addresses", "note"),
    [("xxx", "abc", "nodes at a, b, c count as one machine, x"), ("abc", "xxx", "nodes at x name different machines")],
)
def test_a_contradiction_that_can_be_meant_is_a_note(hosts, addresses, note):
    status = status_of(world_of(hosts, addresses))
    assert note in status.notes[0]
    assert status.advice == []


def test_the_page_and_the_metric_have_only_a_current_verdict():
    world = world_of("abc")
    world.ask("create_keyspace", name="pages", shards=1, replicas=1)
    sample = ClusterSample(0, [], status_of(world), [])
    assert json.loads(overview(sample))["machines"]["one_copy"] == ["pages"]
    for line in b'{keyspaces="all"} 0', b'{keyspaces="replicated"} 1':
        assert b"shardkv_machine_loss_survived" + line in exposition(sample)
    outdated = ClusterSample(0, [], sample.status, [], problem="No answer.")
    assert json.loads(overview(outdated))["machines"] is None
    assert b"machine_loss" not in exposition(outdated)


@pytest.mark.parametrize(
    ("replicas", "if_lost"), [(3, ["wipe_directory", "remove_host"]), (1, ["recover", "restore_lost"])]
)
def test_a_machine_that_is_off_has_one_advice_for_all_its_processes(replicas, if_lost):
    world = world_of("abcabc", replicas=replicas)
    world.fail("n1", "n4")
    ((start, *others),) = [each.steps for each in status_of(world, stopped="a").remedies]
    assert start == Step("start", ["n1", "n4", "etcd-1", "meta-1", "router-1"])
    assert [step.action for step in others] == if_lost
    assert others[0].destroys_only_copy == (replicas == 1)


@pytest.mark.parametrize(("nodes", "shards", "is_noted"), [(6, 4, False), (12, 16, True), (12, 24, False)])
def test_a_keyspace_with_too_few_shards_for_the_nodes_is_noted(nodes, shards, is_noted):
    status = status_of(world_of("abc" * (nodes // 3), shards=shards))
    assert any("fewer: default. Create busy keyspaces with `--shards 24`" in note for note in status.notes) == is_noted
    assert status.advice == []


def test_splits_are_advised_until_each_node_can_lead_a_shard_of_a_large_keyspace():
    world = world_of("abc" * 6, shards=16, settings={"merge_bytes": 1000})
    for _ in range(2):
        (text,) = status_of(world).advice
        world.ask("split_shard", shard=int(text.partition("shard split ")[2].partition("`")[0]))
        world.finish()
    assert status_of(world).advice == []


# Waiting for it


def test_a_returning_machine_gets_its_copies_back_and_is_waited_for():
    world = after_a_long_absence()
    admin = WorldAdmin(world)
    admin.wait_ready()
    with pytest.raises(DeadlineExceeded, match=r"not safe.*too many of the copies"):
        admin.wait_safe()
    world.tick(60)  # a tenth of balance_hold_ms
    assert admin.wait_safe().machine_survival.loss == "survived"
    assert sum(len(job.moves) for job in world.jobs if "by" in job.args) == len(world.shards)


@pytest.mark.parametrize("obstacle", ["is off", "upgrade", "by hand"])
def test_no_wait_for_moves_that_will_not_come(obstacle):
    world = after_a_long_absence(auto_balance=obstacle != "is off")
    if obstacle == "upgrade":
        for name, fields in world.reported.items():
            fields["version"] = "9.0.0" if name == "n1" else "8.0.0"
    if obstacle == "by hand":
        world.ask("move_shard", shard=1, node=next(n for n in world.shards[0].isr if n != world.shards[0].node))
    world.tick(60)
    with pytest.raises(InvalidArgument, match=obstacle) as refusal:
        WorldAdmin(world).wait_safe()
    assert advice_of(refusal.value).steps[0] == Step("rebalance")
    world.ask("rebalance")
    world.finish()
    assert WorldAdmin(world).wait_safe().machine_survival.safe


def test_no_wait_for_a_machine_without_room():
    world = after_a_long_absence()
    for name in "n1", "n4":
        world.reported[name] |= {"disk_bytes": 10**9, "free_bytes": 1000}
    assert {step.action for step in steps_of(world).values()} == {"free_disk"}


@pytest.mark.parametrize(("hosts", "reason"), [("aaa", "on one machine"), ("aabb", "Three machines")])
def test_no_wait_for_more_machines(hosts, reason):
    with pytest.raises(InvalidArgument, match=reason):
        WorldAdmin(world_of(hosts)).wait_safe()


def test_a_keyspace_with_one_copy_is_named_and_not_waited_for():
    world = world_of("abc")
    world.ask("create_keyspace", name="pages", shards=1, replicas=1)
    status = WorldAdmin(world).wait_safe()
    assert (status.machine_survival.loss, status.machine_survival.one_copy) == ("not survived", ["pages"])
    assert "Keyspace pages has one copy, whose shards" in cluster_text({"cluster": judged(status)})


# Repairs


def test_a_repair_can_be_kept_from_doubling_copies_on_a_machine():
    world = world_of("abcabc", settings={"replace_on_same_host": False})
    stay_away(world, "n1", "n4")
    assert world.jobs == []
    assert sum("machine a are not replaced" in note for note in status_of(world).notes) == 1
    assert steps_of(world) == dict.fromkeys("bc", Step("start", ["n1", "n4"]))


@pytest.mark.parametrize(("hosts", "away"), [("abcabc", ["n1"]), ("abcdabcd", ["n1", "n5"]), ("aaaa", ["n1"])])
def test_other_repairs_continue_with_that_setting(hosts, away):
    world = world_of(hosts, settings={"replace_on_same_host": False})
    stay_away(world, *away)
    assert world.held().keys().isdisjoint(away)


# Removal


def test_the_copies_of_a_removed_machine_move_once_and_evenly():
    world = world_of("abcd" * 6, shards=48, settings={"auto_balance": False})
    leaving = [name for name, host in world.state().hosts.items() if host == "d"]
    copies = sum(world.held()[name] for name in leaving)
    plan = commands.plan(world.state(), {"kind": "remove", "host": "d"})
    assert (len(plan.moves), plan.survives_machine, plan.exposed_to_machine) == (copies, True, [])
    assert world.ask("remove_host", host="d") == world.ask("remove_host", host="d")
    world.finish()
    assert sum(len(job.moves) for job in world.jobs) == copies
    assert world.book.topology.members.keys().isdisjoint(leaving)
    assert max(world.held().values()) <= 9  # the mean is 8
    assert status_of(world).machine_survival.safe


def test_a_removal_waits_for_the_first_report_of_a_new_machine():
    world = world_of("abcabc")
    world.book.put(**{"nodes/n7": replace(world.book.topology.nodes["n1"], name="n7", host="d", address="d:7")})
    world.unheard = {"n7"}
    world.ask("remove_host", host="a")
    world.tick(3)
    world.unheard = set()
    world.finish()
    assert {move.target for job in world.jobs for move in job.moves} == {"n7"}


def test_a_plan_names_the_shards_that_lose_their_third_machine(capsys, monkeypatch):
    world = world_of("abcabc", shards=2)
    plan = commands.plan(world.state(), {"kind": "remove", "host": "c"})
    assert (plan.survives_machine, plan.exposed_to_machine, plan.exposed) == (False, [1, 2], [])
    monkeypatch.setattr("shardkv.cli.admin_options.wants_json", lambda: False)
    show_plan(plan)
    monkeypatch.setattr("sys.stdin.isatty", lambda: False)
    with pytest.raises(click.UsageError, match="pass --yes"):
        confirm_exposure(plan, yes=False, undo="add it again")
    output = "".join(capsys.readouterr())
    assert "To take this back, add it again." in output
    assert "some shards do not survive" in output and "one machine would make shards 1, 2 unavailable" in output
    assert commands.plan(world.state(), {"kind": "add"}).exposed_to_machine == []


def test_the_removal_of_a_very_large_machine_fits_into_transactions_of_etcd():
    world = world_of("abc" + "d" * 130, shards=1)
    while world.ask("remove_host", host="d")["more"]:
        assert not world.jobs or len(world.state().available_nodes()) == 3
    assert len({job.args["node"] for job in world.jobs}) == len(world.jobs) == 130


@pytest.mark.parametrize(("host", "problem"), [("x", "Valid: a, b, c"), ("", "no node on host"), ("a", "only 2 nodes")])
def test_a_removal_that_cannot_work_is_refused(host, problem):
    with pytest.raises(InvalidArgument, match=problem):
        world_of("aabc").ask("remove_host", host=host)
