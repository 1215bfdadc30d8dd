"""The number of replicas of a whole cluster."""

import json

import pytest
import redis
from msgspec.structs import replace

from shardkv import Admin
from shardkv.control.commands.cluster_replicas import one_copy_notes, set_default_replicas
from shardkv.control.jobs.replica_count import submit_replicas
from shardkv.control.state import job_documents, keyspaces
from shardkv.control.status.describe import describe_job, describe_status
from shardkv.errors import InvalidArgument, StoreMismatch
from shardkv.servers.metadata.service import _check_shape
from shardkv.servers.web.collector import ClusterSample
from shardkv.servers.web.overview import overview
from shardkv.topology.documents import JobDocument
from tests.shardkv.admin.world import after, made, situation
from tests.worlds.cluster import cluster_world
from tests.worlds.commands import forked_command


def set_to(topology, replicas):
    txn, reply = set_default_replicas(situation(topology), 0, replicas=replicas)
    return after(topology, txn), reply


def with_job(topology, replicas):
    return after(topology, submit_replicas(situation(topology), 0, keyspace="default", replicas=replicas))


def test_a_repeated_call_continues_and_other_jobs_are_refused():
    topology, reply = set_to(made(nodes=5), 3)
    assert reply == {"keyspaces": ["default"], "jobs": []}
    topology = with_job(topology, 3)
    assert set_to(topology, 3)[1] == {"keyspaces": [], "jobs": [1]}
    with pytest.raises(InvalidArgument, match="already changing"):
        set_to(topology, 5)
    assert set_to(after(topology, job_documents.cancel(topology, job=1)), 1)[1]["keyspaces"] == ["default"]
    with pytest.raises(InvalidArgument, match="3 replicas need 3 nodes"):
        set_to(made(nodes=2), 3)


def test_no_new_keyspace_slips_through():
    topology = made(nodes=3)
    change, _ = set_default_replicas(situation(topology), 0, replicas=3)
    creation = keyspaces.create_keyspace(topology, "new", shards=200)
    for first, second in ((change, creation), (creation, change)):
        later = after(topology, first)
        assert any(later.revision_of(each.key) != each.revision for each in second.compares)
    with pytest.raises(InvalidArgument, match="still being created"):
        set_to(after(topology, creation), 3)


def test_a_metadata_process_starts_with_the_options_of_its_first_start():
    first = replace(made().cluster, replicas=3)
    for replicas in (1, 3, 5):
        _check_shape(replace(first, replicas=5, first_replicas=3), replace(first, replicas=replicas))
    with pytest.raises(StoreMismatch, match="created with replicas = 3"):
        _check_shape(replace(first, replicas=1, first_replicas=3), replace(first, replicas=5))


def test_status_and_page_name_what_has_one_copy_beside_replicas():
    topology = made(nodes=3)
    topology = after(topology, keyspaces.create_keyspace(topology, "cache", shards=1))
    assert one_copy_notes(topology) == []
    topology = with_job(topology, 3)
    status = describe_status(situation(topology))
    (note,) = (each for each in status.notes if "auto_balance" not in each)
    assert note.startswith("Keyspace cache has one copy. New keyspaces and Redis databases get one copy.")
    page = json.loads(overview(ClusterSample(at_ms=0, status=status, shards=[], processes=[])))
    assert note in [each["text"] for each in page["health"]["findings"]]
    assert "New keyspaces" not in one_copy_notes(set_to(topology, 3)[0])[0]


def test_a_job_does_not_wait_for_a_node_that_has_joined():
    job = JobDocument(1, "add", args={"node": "node-2"}, problem="Node node-2 has not joined yet.")
    assert describe_job(situation(made(), silent=("node-2",)), job).problem == job.problem
    assert describe_job(situation(made()), job).problem == ""


@pytest.mark.long
def test_one_command_replicates_all_keyspaces_and_later_redis_databases(tmp_path):
    def counts():
        with Admin(world.address) as admin:
            return {each.name: (each.replicas, each.fully_replicated == each.shards) for each in admin.keyspaces()}

    with cluster_world(tmp_path, "--nodes", "3", "--shards", "2") as world:
        world.run("keyspace", "create", "other", "--shards", "2")
        _, output = forked_command("--router", world.address, "keyspace", "set", "default", "--replicas", "3")
        assert "Keyspace other has one copy" in output
        assert "Keyspace other has one copy" in world.run("cluster", "status")
        assert "Nothing was changed" in world.run("cluster", "set-replicas", "3", "--dry-run")
        assert counts()["other"] == (1, True)
        assert "All keyspaces have 3 replicas" in world.run("cluster", "set-replicas", "3")
        assert counts() == {"default": (3, True), "other": (3, True)}
        assert "one copy" not in world.run("cluster", "status")
        world.stop()
        world.start()
        with redis.from_url(f"redis://{world.address}/1") as database:
            database.set("session", "ann")
        assert counts()["1"][0] == 3
        assert "pass --yes" in forked_command("--router", world.address, "cluster", "set-replicas", "1")[1]
        assert counts()["default"][0] == 3
