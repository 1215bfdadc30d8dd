"""`shardkv queue`."""

import json

import pytest

NAME = "-mail\x1b[31m\n[b]"


@pytest.fixture
def queue_command(run, shared_cluster, keyspace, connect):
    return lambda *words: run("queue", *words, "--router", shared_cluster.address, "--keyspace", keyspace)


@pytest.fixture
def ids(connect):
    """Three dead letters, and a job in each other state."""
    queue = connect().queue(NAME, max_attempts=1)
    ids = queue.put_many([{"to": "ann"}, b"\xff\x1b", "long " * 1000])
    for job in queue.take_many(3):
        job.fail("No \x1b[2Jroute\nto host")
    queue.put_many(range(3))
    queue.put_many(range(4), delay=3000)
    queue.take(lease=600)
    return ids


def test_without_jobs_nothing_is_listed(queue_command):
    assert queue_command().text == "No queue has jobs.\n"
    assert json.loads(queue_command("list", "new", "--json").out)["queues"] == [
        {"name": "new", "ready": 0, "delayed": 0, "running": 0, "dead": 0, "oldest_wait": 0}
    ]
    assert queue_command("list", "").code == 2


def test_the_list_has_each_state(queue_command, ids):
    header, row = queue_command().lines
    assert header.split() == ["QUEUE", "READY", "DELAYED", "RUNNING", "DEAD", "OLDEST", "WAIT"]
    assert row.split()[:5] == [r"-mail\x1b[31m\n[b]", "2", "4", "1", "3"]
    (listed,) = json.loads(queue_command("--json").out)["queues"]
    assert listed.pop("oldest_wait") > 0
    assert listed == {"name": NAME, "ready": 2, "delayed": 4, "running": 1, "dead": 3}


def test_dead_letters_are_shown_as_text(queue_command, ids):
    lines = queue_command("show", NAME, "--limit", "2").lines
    assert lines[1].split()[2:] == ["1", '{"to":"ann"}', "No", r"\x1b[2Jroute"]
    assert (len(lines), lines[3]) == (4, f"There are more: pass --after {ids[1]}")
    assert "long lo...  No" in queue_command("show", NAME, "--after", ids[1]).text
    whole = queue_command("show", NAME, ids[2]).text
    assert "long " * 1000 in whole
    assert whole.endswith("No \\x1b[2Jroute\n          to host\n")
    first, second, _ = json.loads(queue_command("show", NAME, "--json").out)["dead_letters"]
    assert (first["payload"], first["payload_kind"], first["error"]) == (
        '{"to":"ann"}',
        "json",
        "No \x1b[2Jroute\nto host",
    )
    assert (second["id"], second["payload_b64"]) == (ids[1], "/xs=")


def test_dead_letters_are_retried_and_purged(queue_command, ids, connect):
    for refused in ["retry", NAME], ["retry", NAME, "7"], ["purge", NAME, "--all"], ["purge", NAME, ids[0], "--all"]:
        assert queue_command(*refused).code == 2
    assert queue_command("retry", NAME, ids[0]).text == "Retried 1 dead letter.\n"
    again = queue_command("retry", NAME, ids[0], ids[1], "--json")
    assert (again.code, json.loads(again.out)) == (1, {"retried": 1})
    assert queue_command("show", NAME, ids[0]).code == 1
    assert queue_command("purge", NAME, "--all", "--yes").text == "Purged 1 dead letter.\n"
    assert connect().queue(NAME).counts()[1:5] == (4, 4, 1, 0)
