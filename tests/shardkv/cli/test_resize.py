"""`cluster resize`, and the other commands for nodes as a script repeats them, on real clusters."""

import json
import os
import random
import shlex
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import pairwise

import pytest

from shardkv import Admin, ConditionFailed, DeadlineExceeded, InvalidArgument
from tests.worlds.cluster import cluster_world, frozen, shardkv
from tests.worlds.replicated import filled, working
from tests.worlds.waiting import until

ROWS = {b"%03d" % number: random.Random(number).randbytes(2000) for number in range(200)}
SLOW = "--rate", "1K"


@pytest.fixture
def world(tmp_path, monkeypatch):
    with cluster_world(tmp_path, "--nodes", "2", "--shards", "6") as world, world.client(timeout=30) as db:
        monkeypatch.setenv("SHARDKV_ROUTER", world.address)
        db.put_many(ROWS)
        yield world
        assert dict(db.scan()) == ROWS


@pytest.fixture
def admin(world):
    with Admin(world.address) as admin:
        yield admin


@pytest.fixture
def cluster(run):
    def command(*arguments, code=0):
        done = run("cluster", *arguments)
        assert done.code == code, done
        return done

    return command


def members(admin):
    return {node.name: node.state for node in admin.nodes() if node.wish != "removed" or node.replicas}


def serving(*numbers):
    return {f"node-{number}": "serving" for number in numbers}


def test_a_cluster_grows_and_shrinks_and_asks_first(admin, cluster):
    assert "Would add node-3." in cluster("resize", "3", "--dry-run").text
    assert "may not have started. Repeat" in cluster("resize", "3", "--timeout", "0.000001", code=3).err
    assert not admin.jobs()
    grown = json.loads(cluster("resize", "3", "--json").text)["resize"]
    assert (grown["added"], grown["bytes_done"]) == (["node-3"], grown["bytes_total"])
    assert members(admin) == serving(1, 2, 3)
    assert "has 3 nodes: node-1, node-2, node-3" in cluster("resize", "3").text
    assert "removes node-2, node-3" in cluster("resize", "1", code=2).err
    assert len(admin.jobs()) == 1
    assert "Job 2 is" in cluster("resize", "1", "--yes", *SLOW, "--timeout", "1.5", code=3).err
    assert "node-3 is empty" in cluster("resize", "1", "--rate", "100").text
    assert members(admin) == serving(1) and len(admin.jobs()) == 3
    cluster("remove-node", "node-2", "node-3")
    assert json.loads(cluster("remove-node", "node-3", "--json").text)["job"]["state"] == "done"
    assert "There is no node node-4" in cluster("remove-node", "node-3", "node-4", code=2).err
    for size in (True, 2.5, "3"):
        with pytest.raises(InvalidArgument, match="must be an integer"):
            admin.resize(size)


@pytest.mark.long
def test_runs_of_one_size_agree_and_the_run_with_another_size_says_that_it_lost(world, admin):
    def resize(size, **options):
        with Admin(world.address) as own:
            return own.resize(size, **options).nodes

    with ThreadPoolExecutor() as pool:
        assert [*pool.map(resize, [3, 3])] == [[*serving(1, 2, 3)]] * 2
        with pytest.raises(DeadlineExceeded, match=r"did not end within 0\.5 s"):
            resize(2, rate_bytes_s=1000, timeout=0.5)
        loser = pool.submit(resize, 1, rate_bytes_s=1000)
        until(lambda: admin.nodes()[1].wish == "draining")
        assert resize(3) == [*serving(1, 2, 3)]
        with pytest.raises(ConditionFailed, match=r"resize to 1 node did not finish\. Another command"):
            loser.result()
    assert members(admin) == serving(1, 2, 3)


@pytest.mark.long
def test_a_failed_job_fails_the_resize_and_the_next_run_continues(world, admin, cluster):
    admin.change_settings(attempts_max=1)
    command = shardkv("cluster", "resize", "1", "--yes", *SLOW)
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as first:
        until(lambda: any(job.changes for job in admin.jobs()))
        world.kill("node-1")
        assert "Job 1 (remove node-2) has failed" in first.communicate(timeout=60)[1]
    assert first.returncode == 3
    admin.change_settings(attempts_max=10)
    cluster("resize", "1")
    assert members(admin) == serving(1)


@pytest.mark.long
def test_an_addition_and_a_rebalance_follow_the_job_of_an_interrupted_run(admin, cluster):
    cluster("add-node", "--name", "spare", *SLOW, "--no-wait")
    cluster("add-node", "--name", "spare", "--timeout", "1", code=3)
    for _ in range(2):
        cluster("add-node", "--name", "spare", "--rate", "100")
    assert [(job.state, len(job.done)) for job in admin.jobs()] == [("done", 2)]
    assert "already exists" in cluster("add-node", "--name", "new", "--name", "spare", "--host", "far", code=2).err
    cluster("add-node", "--name", "new", "--count", "2", code=2)
    assert len(members(admin)) == 3
    cluster("add-node", "--no-rebalance")
    cluster("rebalance", *SLOW, "--no-wait")
    cluster("rebalance", "--timeout", "1", code=3)
    assert "Job 2 (rebalance) finished" in cluster("rebalance", "--rate", "100").text
    assert len(admin.jobs()) == 2


@pytest.mark.long
def test_no_node_is_added_without_a_launcher(world, admin, cluster):
    world.kill("launcher")
    until(lambda: admin.status().lacks_launcher)
    for command in (["add-node"], ["add-node", "--name", "x", "--no-wait"], ["resize", "3"]):
        assert "cluster restart launcher" in cluster(*command, code=3).err
    cluster("add-node", "--name", "node-2")
    assert members(admin) == serving(1, 2)
    assert "node-2 is empty, but no launcher runs to stop it" in cluster("resize", "1", "--yes").text


@pytest.mark.long
def test_a_frozen_node_fails_its_size_and_is_the_first_to_leave(tmp_path, cluster):
    with filled(tmp_path, nodes=4) as (world, admin), frozen(world, "node-2"):
        admin.change_settings(away_ms=3000)
        until(lambda: members(admin)["node-2"] == "not answering")
        where = "--router", world.address
        assert "node-2 does not answer" in cluster("resize", "4", "--timeout", "3", *where, code=3).err
        assert "Would remove node-2." in cluster("resize", "3", "--dry-run", *where).text
        cluster("resize", "3", "--yes", *where)
        assert members(admin) == serving(1, 3, 4)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_progress_never_runs_backward_after_a_load_into_a_range_keyspace(tmp_path):
    with cluster_world(tmp_path, "--nodes", "2", "--partition", "range") as world, Admin(world.address) as admin:
        with world.client(timeout=60) as db:
            for batch in range(100):
                db.put_many({b"%05d" % (batch + 100 * row): os.urandom(10_000) for row in range(100)})
        states = [*admin.watch_resize(3, rate_bytes_s=16_000_000)]
        until(lambda: all(shard.bytes for shard in admin.shards()))  # the node has yet to report its last one
        moved_bytes = sum(shard.bytes for shard in admin.shards() if shard.node == "node-3")
    for seen in (states, [each.jobs[0] for each in states]):
        for a, b in pairwise(seen):
            assert a.bytes_total <= b.bytes_total and a.bytes_done * b.bytes_total <= b.bytes_done * a.bytes_total
        assert any(0 < each.bytes_done < each.bytes_total for each in seen)
        assert seen[-1].bytes_done == seen[-1].bytes_total == pytest.approx(moved_bytes, rel=0.3), states[-1]


SCRIPT = """
set -e
{shardkv} cluster resize 6 --yes --rate 20K
{shardkv} cluster wait --timeout 120
{shardkv} cluster resize 3 --yes --rate 20K
{shardkv} cluster wait --timeout 120
"""


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_script_that_is_killed_at_random_grows_a_loaded_cluster_to_six_nodes_and_back(tmp_path):
    rng, script = random.Random(1), SCRIPT.format(shardkv=shlex.join(shardkv()))
    with filled(tmp_path) as (world, admin), working(world):
        with world.client(timeout=30) as db:
            db.put_many(ROWS)

        def run_script(kill_when=None):
            environment = os.environ | {"SHARDKV_ROUTER": world.address}
            with subprocess.Popen(["sh", "-c", script], env=environment, start_new_session=True) as shell:
                try:
                    until(lambda: shell.poll() is not None or (kill_when and kill_when()), timeout_s=300)
                    with suppress(subprocess.TimeoutExpired):
                        shell.wait(rng.uniform(0, 2))
                finally:
                    with suppress(ProcessLookupError):
                        os.killpg(shell.pid, signal.SIGKILL)
            assert shell.returncode in (0, -signal.SIGKILL if kill_when else 0)

        def has_job(kind):
            return lambda: any(job.kind == kind and not job.ended for job in admin.jobs())

        for moment in (lambda: True, has_job("add"), has_job("remove"), has_job("add"), has_job("remove")):
            run_script(moment)
        run_script()
        assert members(admin) == serving(1, 2, 3)
        until(lambda: sum(record["role"] == "node" for record in world.records().values()) == 3)
        with world.client(timeout=30) as db:
            assert db.get_many([*ROWS]) == ROWS
