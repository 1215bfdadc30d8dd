"""Every command that waits can be given a limit."""

import pytest

from shardkv import Admin
from shardkv.cli.wait_limit import HELP
from tests.shardkv.cli.command_tree import commands
from tests.worlds.cluster import cluster_world

SHARED_LIMIT = """
    cluster add-node; cluster compact; cluster rebalance; cluster remove-node; cluster set-replicas; cluster verify;
    drop-range; host remove; job watch; keyspace set; shard merge; shard move; shard split
"""


def names(text):
    return {name.strip() for name in text.split(";")}


def test_every_command_that_follows_a_job_has_the_shared_limit():
    limited = {name for name, command in commands() if any(vars(each).get("help") == HELP for each in command.params)}
    assert limited >= names(SHARED_LIMIT)
    assert limited >= {name for name, command in commands() if any("--no-wait" in each.opts for each in command.params)}


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with cluster_world(tmp_path_factory.mktemp("limit"), "--nodes", "2", "--shards", "2") as world:
        yield world


def test_a_wait_ends_at_its_limit_and_the_job_continues(run, world):
    with Admin(world.address) as admin:
        job = admin.add_node(started_by="operator").job  # it never joins
        admin.pause_job(job)
        for form in ([], ["--json"]):
            done = run("job", "watch", str(job), "--timeout", "0.3", "--router", world.address, *form)
            assert done.code == 3 and f"Stopped waiting after 0.3 s. Job {job} (add) is paused" in done.err
        assert admin.job(job).state == "paused"


def test_the_limit_ends_a_wait_that_is_not_for_a_job(run, world):
    done = run("cluster", "add-node", "--host", "127.0.0.1", "--timeout", "1", "--router", world.address)
    assert done.code == 3 and "Stopped waiting after 1 s." in done.err
