"""Metrics and verdicts for states that take long to bring about in a real cluster."""

import dataclasses
import json

import pytest
from msgspec.structs import replace

from shardkv.control.status.repairs import Repair
from shardkv.control.status.status import (
    ChangeStatus,
    Job,
    Keyspace,
    Node,
    Process,
    ReplicaStatus,
    Shard,
    SiteStatus,
    Status,
)
from shardkv.metrics import SlowRequest
from shardkv.servers.web.collector import ClusterSample, ProcessState
from shardkv.servers.web.exposition import exposition
from shardkv.servers.web.health import health_of, shard_states
from shardkv.servers.web.overview import overview
from shardkv.topology.documents import FollowedDocument
from shardkv.transport.serving.meter import Meter
from tests.worlds.web import total


def snapshot(details, *, in_sync=True, down="", change=None, min_isr=1):
    """A router and two nodes with one shard, whose primary is `a`. `details` are those of `a`."""
    processes = [
        ProcessState("node", "a", "a:1", down != "a", metrics=Meter(str).report(0, details)),
        ProcessState("node", "b", "b:1", down != "b"),
        ProcessState("router", "r", "a:2", True),
    ]
    shard = Shard(
        1,
        "k",
        "hash",
        0,
        None,
        "a",
        1,
        change=change,
        min_isr=min_isr,
        replicas=[ReplicaStatus("a", True), ReplicaStatus("b", in_sync)],
    )
    others = [Process("m", "meta", "a:3", "serving"), Process("r", "router", "a:2", "serving")]
    status = Status(
        "id", 1, [], [Keyspace("k", "hash", "serving", 1, replicas=1 if change else 2)], [], processes=others
    )
    return ClusterSample(0, processes, status, [shard])


@pytest.mark.parametrize(
    ("options", "state", "level", "title"),
    [
        ({}, "healthy", "ok", "Healthy"),
        ({"in_sync": False}, "under_replicated", "warn", "Degraded: a spare copy is missing"),
        ({"in_sync": False, "change": ChangeStatus("c", "move", 1, "b")}, "healthy", "ok", "Healthy"),
        ({"down": "b"}, "under_replicated", "warn", "Degraded: a spare copy is missing"),
        ({"down": "b", "min_isr": 2}, "unavailable", "bad", "Outage: 1 of 1 shard is unavailable"),
        ({"down": "a"}, "unavailable", "bad", "Outage: 1 of 1 shard is unavailable"),
    ],
)
def test_the_state_of_a_shard_follows_its_replicas(options, state, level, title):
    seen = snapshot({}, **options)
    assert (shard_states(seen), health_of(seen).level, health_of(seen).title) == ({1: state}, level, title)


@pytest.mark.parametrize(
    ("age_s", "every_s", "behind", "detail"),
    [(70, 10, [], ""), (600, 3600, [], ""), (600, 10, [], "10 min ago"), (20, 10, ["cache"], "failed for: cache")],
)
def test_a_stalled_follow_is_a_finding(age_s, every_s, behind, detail):
    followed = FollowedDocument(-1000 * age_s, 1000 * every_s, behind=behind)
    seen = snapshot({})
    seen = dataclasses.replace(seen, status=replace(seen.status, followed=followed))
    health = json.loads(overview(seen))["health"]
    assert health["level"] == ("warn" if detail else "ok")
    for finding in health["findings"]:
        assert finding["code"] == "follow_stalled"
        assert detail in finding["text"] and "backup unfollow" in finding["text"]


@pytest.mark.parametrize(
    ("role", "peer", "title"),
    [
        ("standby", "other", "Healthy"),
        ("superseded", "", "Writes are refused: an operator has stopped them"),
        ("superseded", "other", "Writes are refused: its standby was promoted"),
        ("frozen", "other", "Writes are refused: it is frozen for a standby"),
    ],
)
def test_only_a_standby_is_healthy_without_writes(role, peer, title):
    seen = snapshot({})
    seen = dataclasses.replace(seen, status=replace(seen.status, site=SiteStatus(role, peer, "", False, None, [])))
    assert health_of(seen).title == title
    assert total(exposition(seen).decode(), "verdict", state="refusing writes") == (role != "standby")


def test_an_old_status_does_not_make_follow_look_stalled():
    seen = snapshot({})
    status = replace(seen.status, followed=FollowedDocument(-600_000, 10_000))
    [finding] = health_of(dataclasses.replace(seen, status=status, problem="No metadata process answers.")).findings
    assert finding.code == "metadata_down"


def test_a_shard_that_its_running_primary_does_not_serve_is_an_outage():
    seen = snapshot({})  # as for a shard in doubt: no node reports its size
    seen.status.keyspaces[0] = Keyspace("k", "hash", "serving", 2, replicas=2, unavailable=1)
    seen.shards.append(replace(seen.shards[0], id=2, bytes=0))
    assert shard_states(seen) == {1: "unavailable", 2: "healthy"}
    assert health_of(seen).title == "Outage: 1 of 2 shards is unavailable"


@pytest.mark.parametrize(("code", "shown"), [("condition_failed", ""), ("transaction_conflict", ""), ("auth", "auth")])
def test_a_slow_request_that_ends_in_a_conflict_shows_no_error(code, shown):
    seen = snapshot({})
    seen.processes[0].slow.append(SlowRequest(1, "a", "put", 1.0, 1, "k", [1], ["a"], {}, code))
    assert json.loads(overview(seen))["slow"][0]["error"] == shown


def test_damage_that_only_the_node_reports_is_a_finding():
    health = health_of(snapshot({"engine": {"scrub_corrupt_tables": 2}}))
    assert (health.level, [each.code for each in health.findings]) == ("bad", ["data_damaged"])


def test_lag_is_that_of_the_worst_follower_and_times_are_seconds():
    lag = [
        {"shard": 1, "node": "b", "batches": 9, "seconds": 0.5},
        {"shard": 2, "node": "b", "batches": 2, "seconds": 3},
    ]
    text = exposition(snapshot({"replication": {"takeovers": 4, "lag": lag}, "engine": {"stalled_ms": 1500}})).decode()
    names = ("replica_lag_seconds", "replica_lag_batches", "failovers_total", "write_stall_seconds_total")
    assert [total(text, name) for name in names] == [3, 9, 4, 1.5]


def test_a_local_scrape_omits_other_machines():
    text = exposition(snapshot({}), {"a:1", "a:2"}).decode()
    assert (total(text, "up"), total(text, "up", process="b"), total(text, "shards", state="healthy")) == (2, None, 1)


def test_a_cluster_that_never_answered():
    seen = ClusterSample(0, [], None, [], "Nothing listens there.")
    assert (health_of(seen).title, total(exposition(seen).decode(), "metadata_up")) == ("Unreachable", 0)


def with_work(eta_s, replication):
    seen = snapshot({"replication": replication})
    seen.status.nodes.append(Node("a", "serving", "active"))
    seen.status.repairs.append(Repair("a", 2, 1, 30, 100, 7.0, eta_s))
    seen.status.jobs.append(Job(1, "move", "running", bytes_done=30, bytes_total=100, bytes_s=7.0, eta_s=eta_s))
    return exposition(seen).decode()


@pytest.mark.parametrize("kind", ["job", "repair"])
def test_the_metrics_have_the_progress_and_no_time_left_for_what_is_stuck(kind):
    names = ("done_bytes", "remaining_bytes", "bytes_per_second", "remaining_seconds")
    assert [total(with_work(10.0, {"refills": {}}), f"{kind}_{name}") for name in names] == [30, 70, 7, 10]
    assert f"{kind}_remaining_seconds" not in with_work(None, {"refills": {}})


def test_a_node_that_reports_no_repairs_has_no_metrics_for_them():
    assert "shardkv_repair" not in with_work(10.0, {})


def test_a_long_bound_is_shortened_in_the_middle():
    seen = snapshot({})
    seen.shards[0] = replace(seen.shards[0], partition="range", start=b"a" * 48, stop=b"b" + b"-" * 9000 + b"\x1b")
    [shard] = json.loads(overview(seen))["shards"]
    assert (shard["start"], shard["stop"]) == ("a" * 48, "b" + "-" * 26 + "..." + "-" * 14 + r"\x1b")
