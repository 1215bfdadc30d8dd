"""Resizes, and additions and removals that are repeated, on the real controller with ideal nodes."""

from itertools import pairwise

import pytest
from msgspec.structs import replace

from shardkv.control.commands.commands import ADMIN_COMMANDS, plan
from shardkv.control.jobs import job_steps
from shardkv.control.shards.node_report import ChangeReport
from shardkv.control.state.job_documents import ENDED
from shardkv.control.status.describe import describe_job, describe_status
from shardkv.errors import ConditionFailed, InvalidArgument, UnavailableError
from shardkv.topology.documents import DesiredNodeDocument, MetaDocument
from shardkv.topology.remedies import Step, advice_of
from tests.shardkv.control.replica_world import SHARD_BYTES, ReplicaWorld


def launched(nodes, **shape):
    world = ReplicaWorld("a" * nodes, **shape)
    world.book.put(**{f"wanted/{name}": DesiredNodeDocument(name) for name in world.book.topology.nodes})
    return world


def start_added(world):
    for name in sorted(world.book.topology.wanted.keys() - world.book.topology.nodes.keys()):
        world.book.join(name, "a")


def wishes(world, state):
    return sorted(name for name, each in world.book.topology.wanted.items() if each.state == state)


def fail(world, number):
    world.book.put(**{f"jobs/{number}": replace(world.book.topology.jobs[number], state="failed")})


def settle(world):
    start_added(world)
    for _ in range(200):
        world.tick()
        if all(job.state in ENDED for job in world.jobs):
            return
    pytest.fail(f"The jobs do not end: {world.jobs}")


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize(("before", "after"), [(3, 6), (6, 3)])
def test_a_resize_makes_the_moves_of_its_plan_and_each_copy_moves_once(before, after, replicas):
    world = launched(before, shards=24, replicas=replicas)
    planned = plan(world.state(), {"kind": "resize", "size": after})
    reply = world.ask("resize", size=after)
    assert (reply["added"], reply["removed"]) == (planned.added, planned.removed)
    start_added(world)
    world.finish()
    moves = [move for job in world.jobs for move in job.moves]
    assert sorted(moves, key=repr) == sorted(planned.moves, key=repr)
    assert len(moves) == 12 * replicas
    assert world.held() == dict.fromkeys(reply["nodes"], 24 * replicas // after)
    assert wishes(world, "active") == sorted(reply["nodes"])
    assert world.ask("resize", size=after) == {"nodes": reply["nodes"], "added": [], "removed": [], "jobs": []}


def test_jobs_that_wait_for_each_other_are_no_warning():
    world, problems = launched(3, shards=24, replicas=1), set()
    world.ask("resize", size=9)
    start_added(world)
    while any(job.state not in ENDED for job in world.jobs):
        world.tick()
        problems |= {job.problem for job in world.jobs}
        assert not [each for each in describe_status(world.state()).findings if each.is_problem]
    assert any("Waiting for job" in each for each in problems)


@pytest.mark.parametrize(("first", "second"), [(6, 6), (3, 3), (6, 3), (3, 6)])
def test_of_two_resizes_from_one_view_only_one_is_applied(first, second):
    world = launched(4)
    late, _ = ADMIN_COMMANDS["resize"](world.state(), {"size": second}, 0)
    reply = world.ask("resize", size=first)
    assert not world.apply(late)
    assert (world.ask("resize", size=second) == reply) == (first == second)
    settle(world)
    assert len(world.held()) == len(wishes(world, "active")) == second
    assert not wishes(world, "draining") and "failed" not in [job.state for job in world.jobs]


@pytest.mark.parametrize("size", [3, 5])
def test_a_resize_continues_after_a_failed_job(size):
    world = launched(4)
    first = world.ask("resize", size=size)
    fail(world, first["jobs"][0])
    assert world.ask("resize", size=size, may_remove=[]) == first | {"jobs": [2]}
    settle(world)
    assert sorted(world.held()) == sorted(first["nodes"])


def test_a_larger_size_keeps_the_nodes_of_a_resize_but_not_one_that_was_removed_by_name():
    world = launched(5)
    world.ask("remove_node", name="n1")
    assert world.ask("resize", size=3)["removed"] == ["n1", "n5"]
    world.tick()
    reply = world.ask("resize", size=5)
    assert (reply["added"], reply["removed"]) == (["n5", "node-1"], ["n1"])
    settle(world)
    assert sorted(world.held()) == ["n2", "n3", "n4", "n5", "node-1"]


@pytest.mark.parametrize(("verb", "named"), [("remove_node", {"name": "n4"}), ("remove_nodes", {"names": ["n4"]})])
def test_a_node_that_is_removed_by_name_during_a_resize_is_not_kept_by_the_next(verb, named):
    world = launched(4)
    world.ask("resize", size=3)
    world.ask(verb, **named)
    assert world.ask("resize", size=4)["nodes"] == ["n1", "n2", "n3", "node-1"]
    settle(world)
    assert wishes(world, "removed") == ["n4"]


def test_a_resize_keeps_a_node_with_data_that_the_metadata_does_not_know():
    world = launched(3, replicas=1)
    world.reported["n3"] = {"kept": [999]}
    assert plan(world.state(), {"kind": "resize", "size": 1}).removed == ["n1", "n2"]
    world.reported["n2"] = {"kept": [998]}
    with pytest.raises(InvalidArgument, match="n3 may have the only copy of shard 999"):
        world.ask("resize", size=1)


def test_a_node_that_is_down_leaves_first_if_its_data_has_other_copies():
    world = launched(4)
    world.fail("n2")
    with pytest.raises(UnavailableError, match=r"n2 does not answer\. Nothing"):
        world.ask("resize", size=4)
    assert world.ask("resize", size=3)["removed"] == ["n2"]
    world.finish()
    assert sorted(world.held()) == ["n1", "n3", "n4"]


@pytest.mark.parametrize("confirmed", [None, ["n4"]])
def test_a_resize_never_gives_up_an_only_copy(confirmed):
    world = launched(4, replicas=1)
    world.fail("n4")
    with pytest.raises(UnavailableError, match="n4 does not answer, and has the only copy of 3 shards") as caught:
        world.ask("resize", size=3, may_remove=confirmed)
    assert advice_of(caught.value).steps[0] == Step("restart", ["n4"])
    assert not world.jobs


def test_only_confirmed_nodes_are_removed():
    world = launched(5)
    with pytest.raises(ConditionFailed, match="removing n4"):
        world.ask("resize", size=3, may_remove=["n5"])
    assert world.ask("resize", size=4, may_remove=["n2"])["removed"] == ["n2"]


@pytest.mark.parametrize(("size", "said"), [(2, "has 3 replicas"), (0, "from 1 to 104"), (10**9, "from 1 to 104")])
def test_an_impossible_size_is_refused(size, said):
    with pytest.raises(InvalidArgument, match=said):
        launched(4).ask("resize", size=size)


def test_a_cluster_without_a_launcher_is_refused_with_the_step():
    world = ReplicaWorld("abc")
    with pytest.raises(InvalidArgument, match=r"add-node --host HOST.*helm upgrade.*remove-node"):
        world.ask("resize", size=4)
    world.book.put(**{"metas/meta": MetaDocument("a:1", by_host_up=True)})
    with pytest.raises(InvalidArgument, match="host up ADDRESS --join") as caught:
        plan(world.state(), {"kind": "resize", "size": 4})
    assert advice_of(caught.value).steps == [Step("add_node", by_host_up=True)]


def test_several_nodes_are_removed_in_one_plan_or_not_at_all():
    world, names = launched(6), ["n2", "n4", "n6"]
    for wrong, said in (("n7", "no node n7"), ("n1", "only 2 nodes would remain")):
        with pytest.raises(InvalidArgument, match=said):
            world.ask("remove_nodes", names=[*names, wrong])
    copies = sum(world.held()[name] for name in names)
    assert world.ask("remove_nodes", names=names) == world.ask("remove_nodes", names=names * 2)
    world.tick(3)
    assert sum(len(job.moves) for job in world.jobs) == copies
    world.finish()
    assert sum(len(job.moves) for job in world.jobs) == copies
    assert world.ask("remove_nodes", names=names)["jobs"] == []


def test_a_removal_is_repeated_while_it_runs_after_it_has_failed_and_when_it_is_done():
    world = ReplicaWorld("abcd")
    assert world.ask("remove_node", name="n4") == world.ask("remove_node", name="n4", rate_bytes_s=5) == {"job": 1}
    assert world.jobs[0].rate_bytes_s == 5
    fail(world, 1)
    assert world.ask("remove_node", name="n4") == {"job": 2}
    settle(world)
    assert world.ask("remove_node", name="n4") == world.ask("remove_node", name="n4", accept_data_loss="n4")
    assert world.ask("remove_host", host="d")["jobs"] == [] and len(world.jobs) == 2
    world.book.put(**{"jobs/1": None, "jobs/2": None})
    world.ask("remove_node", name="n4")
    assert wishes(world, "removed") == ["n4"]
    world.finish()


def test_an_addition_is_repeated_by_its_name():
    world, added = launched(3), {"node": "x", "job": 1}
    assert world.ask("add_node", name="x", rebalance=False) == added | {"job": 0}
    assert world.ask("add_node", name="x") == world.ask("add_node", name="x") == added
    for other in ({"started_by": "operator"}, {"host": "b"}):
        with pytest.raises(InvalidArgument, match="already exists"):
            world.ask("add_node", name="x", **other)
    fail(world, 1)
    assert world.ask("add_node", name="x") == added | {"job": 2}
    settle(world)
    assert world.ask("add_node", name="x") == added | {"job": 2}
    assert world.held()["x"] == 9


def test_the_progress_of_a_job_counts_planned_bytes_and_survives_a_retried_move():
    world, marks = ReplicaWorld("ab", shards=2, replicas=1), {}
    world.ask("remove_node", name="n1")
    world._run_nodes = lambda: None
    world.tick()
    (shard,) = world.book.topology.shards.changing.values()

    def progress(sent):
        world.reported["n2"] = {"changes": [ChangeReport(shard.change.id, shard.id, "ship", sent, 4 * SHARD_BYTES)]}
        cluster = world.state()
        cluster.job_marks = marks
        job = describe_job(cluster, world.jobs[0])
        return job.bytes_done, job.bytes_total

    assert progress(2 * SHARD_BYTES) == progress(0) == (SHARD_BYTES // 2, SHARD_BYTES)
    assert progress(4 * SHARD_BYTES) == (SHARD_BYTES, SHARD_BYTES)


def test_the_files_of_an_empty_shard_do_not_count_in_the_total_of_a_job():
    world = ReplicaWorld("ab", shards=4, replicas=1)
    moves = [[shard.id, "n1", "n2", 0] for shard in world.shards if shard.node == "n1"]
    moves[1][3] = SHARD_BYTES
    world.ask("rebalance", moves=moves)
    world._run_nodes = lambda: None
    world.tick()
    empty = world.book.shard(moves[0][0])
    world.reported["n2"] = {"changes": [ChangeReport(empty.change.id, empty.id, "ship", 1, 4 * SHARD_BYTES)]}
    assert describe_job(world.state(), world.jobs[0]).bytes_total == SHARD_BYTES


@pytest.mark.parametrize("size", [3, 5])
def test_a_job_that_plans_in_stages_keeps_its_total(size, monkeypatch):
    monkeypatch.setattr(job_steps, "LIST_MAX", 6)
    monkeypatch.setattr(job_steps, "PLAN_BYTES_MAX", 100)
    world, seen = launched(4, shards=20), []
    copies = len(plan(world.state(), {"kind": "resize", "size": size}).moves)
    world.ask("resize", size=size)
    start_added(world)
    while world.jobs[0].state != "done":
        world.tick()
        seen.append(describe_job(world.state(), world.jobs[0]))
    assert {job.bytes_total for job in seen} == {copies * SHARD_BYTES}
    assert all(a.bytes_done <= b.bytes_done for a, b in pairwise(seen))
