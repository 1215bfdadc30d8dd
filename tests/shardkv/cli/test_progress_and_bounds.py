"""What commands print about long work, and about long bounds of shards."""

import json

import pytest

from shardkv.admin import Admin, Job, Repair, Status
from shardkv.cli import progress
from shardkv.cli.admin.cluster_status import cluster_text, judged

BOUND = "tenant:" + "x" * 500 + ":2026"


@pytest.fixture
def keyspace(shared_cluster):
    """A replicated keyspace with a long bound."""
    with Admin(shared_cluster.address) as admin:
        admin.create_keyspace("long-bound", partition="range", split_at=[BOUND.encode()], replicas=3)
        yield "long-bound"
        admin.drop_keyspace("long-bound")


def test_the_status_has_the_bytes_the_rate_and_the_time_left():
    job = Job(7, "move", "running", bytes_done=10**7, bytes_total=5 * 10**7, bytes_s=2e6, eta_s=20.0, shards_total=1)
    repairs = [Repair("a", 4, 1, 3 * 10**8, 10**9, 1e6, 700.0), Repair("b", 1, 0, 1000, 5000, 0.0, None)]
    text = cluster_text({"cluster": judged(Status("id", 1, [], [], [job], repairs=repairs))})
    lines = [" ".join(line.split()) for line in text.splitlines()]
    assert "7 move running 0/1 10.0 MB of 50.0 MB 2.0 MB/s 40.0 MB 20 s" in lines
    assert "a 1/4 300.0 MB of 1.0 GB 1.0 MB/s 700.0 MB 12 min" in lines
    assert "b 0/1 1.0 kB of 5.0 kB 0 B/s 4.0 kB -" in lines


def test_verify_shows_its_progress_on_stderr_unless_it_is_quiet(shared_cluster, keyspace, run, monkeypatch):
    monkeypatch.setattr(progress, "FIRST_LINE_S", 0)
    verify = ("--router", shared_cluster.address, "cluster", "verify", "--keyspace", keyspace)
    with shared_cluster.client(keyspace=keyspace) as db:
        db.put("key", "x" * 997)
    done = run(*verify)
    assert done.lines == ["The replicas of 2 of 2 replicated shards are equal."]
    assert done.err.startswith("Comparing: 0 B")
    done = run(*verify, "--quiet")
    assert (done.code, done.text, done.err) == (0, "", "")
    done = run(*verify, "--quiet", "--json")
    assert (json.loads(done.text)["shards"][0]["bytes_done"], done.err) == (1000, "")


def test_a_long_bound_is_shortened_but_not_in_json_nor_as_a_stored_key(shared_cluster, keyspace, run):
    router = ("--router", shared_cluster.address)
    assert f" tenant:{'x' * 20}...{'x' * 13}:2026 " in run(*router, "shard", "list", "--keyspace", keyspace).text
    shards = json.loads(run(*router, "shard", "list", "--keyspace", keyspace, "--json").text)["shards"]
    assert shards[1]["start"] == BOUND
    run(*router, "put", BOUND, "value", "--keyspace", keyspace)
    assert BOUND in run(*router, "scan", "--keyspace", keyspace).text
