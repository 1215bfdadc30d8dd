"""`shardkv queue`, and what `shardkv export` says about queues and tables."""

import json
import subprocess
import sys
import tracemalloc
from unittest.mock import ANY

import pytest

from shardkv import LeaseLost

NAME = "-mail\x1b[31m\n[b]"


@pytest.fixture
def queue_command(run, shared_cluster, keyspace, connect):
    target = ["--router", shared_cluster.address, "--keyspace", keyspace]
    return lambda *words, stdin=b"": run("queue", *words, *target, stdin=stdin)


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
    for refused in (
        ["retry", NAME],
        ["retry", NAME, "7"],
        ["purge-dead", NAME, "--all"],
        ["purge-dead", NAME, ids[0], "--all"],
    ):
        assert queue_command(*refused).code == 2
    assert queue_command("retry", NAME, ids[0]).text == "Retried 1 dead letter.\n"
    again = queue_command("retry", NAME, ids[0], ids[1], "--json")
    assert (again.code, json.loads(again.out)) == (1, {"retried": 1, "error": ANY})
    assert queue_command("show", NAME, ids[0]).code == 1
    assert queue_command("purge-dead", NAME, "--all", "--yes").text == "Purged 1 dead letter.\n"
    assert connect().queue(NAME).counts()[1:5] == (4, 4, 1, 0)


def test_each_purge_deletes_only_its_jobs(queue_command, ids, connect):
    assert queue_command("purge-waiting", NAME).code == queue_command("purge-dead", NAME, "--all").code == 2
    assert queue_command("purge-dead", NAME, ids[0], "--yes").text == "Purged 1 dead letter.\n"
    assert connect().queue(NAME).counts()[1:5] == (2, 4, 1, 2)
    assert json.loads(queue_command("purge-waiting", NAME, "--yes", "--json").out) == {"purged": 6}
    assert connect().queue(NAME).counts()[1:5] == (0, 0, 1, 2)


def test_a_worker_gets_the_kind_of_payload_that_was_put(queue_command, connect):
    first = queue_command("put", NAME, "-1").text.strip()
    queue_command("put", NAME, "-", "--kind", "json", stdin=b'{"to": ["ann", 1]}\n')
    queue_command("put", NAME, "-", "--kind", "bytes", "--priority", "9", stdin=b"\xff\n")
    jobs = connect().queue(NAME).take_many(5)
    assert [job.payload for job in jobs] == [b"\xff\n", "-1", {"to": ["ann", 1]}]
    assert jobs[1].id == first


def test_a_bad_put_adds_nothing(queue_command, connect):
    assert "--kind bytes" in queue_command("put", NAME, "-", stdin=b"\xff").err
    for payload in b"", b"{", b"NaN", b'"\xff"', b"[" * 100_000:
        assert queue_command("put", NAME, "-", "--kind", "json", stdin=payload).code == 2
    for option in ["--priority", "256"], ["--delay", "nan"], ["--unique", ""]:
        assert queue_command("put", NAME, "x", *option).code == 2
    assert connect().queue_names() == []


def test_a_job_is_found_in_any_state(queue_command, ids):
    put = ["put", NAME, "hi", "--delay", "600", "--priority", "3", "--unique", "a\x1b", "--json"]
    id = json.loads(queue_command(*put).out)["id"]
    assert json.loads(queue_command(*put).out) == {"id": id}
    job = json.loads(queue_command("find", NAME, id, "--json").out)["job"]
    assert job.pop("since").endswith("Z")
    assert job == {
        "id": id,
        "state": "delayed",
        "priority": 3,
        "attempts": 0,
        "unique": "a\x1b",
        "error": "",
        "payload_kind": "text",
        "payload": "hi",
    }
    assert queue_command("find", NAME, id).lines[-2:] == [r"unique    a\x1b", "payload   hi"]
    dead = queue_command("find", NAME, ids[0]).lines
    assert (dead[1], dead[-2]) == ("state     dead", r"error     No \x1b[2Jroute")
    missing = queue_command("find", NAME, "0" * 24, "--json")
    assert (missing.code, json.loads(missing.out)) == (1, {"job": None})


def test_the_jobs_of_a_state_are_listed_in_pages(queue_command, ids):
    def page(*options):
        return json.loads(queue_command("jobs", NAME, *options, "--json").out)

    for state, count in {"ready": 2, "delayed": 4, "running": 1, "dead": 3}.items():
        assert [job["state"] for job in page("--state", state)["jobs"]] == [state] * count
    first = page("--state", "delayed", "--limit", "2")
    second = page("--state", "delayed", "--limit", "2", "--after", first["next"])
    assert (first["jobs"] + second["jobs"], second["next"]) == (page("--state", "delayed")["jobs"], None)
    _, row, more = queue_command("jobs", NAME, "--state", "dead", "--limit", "1").lines
    assert row.split()[2:] == ["0", "1", "No", r"\x1b[2Jroute"]
    assert [job["id"] for job in page("--state", "dead", "--after", more.split()[-1])["jobs"]] == ids[1:]
    assert queue_command("jobs", "new").text == "The queue 'new' has no ready jobs.\n"


def test_a_running_job_is_cancelled_only_on_request(queue_command, connect):
    queue = connect().queue(NAME)
    running, waiting = queue.put_many(["a", "b"])
    job = queue.take(lease=600)
    assert queue_command("cancel", NAME, waiting, "7").code == 2
    done = queue_command("cancel", NAME, running, waiting, waiting, "0" * 24, "--json")
    assert json.loads(done.out) == {"cancelled": 1, "running": [running], "not_found": ["0" * 24], "error": ANY}
    assert (done.code, "--running" in done.err) == (1, True)
    done = queue_command("cancel", NAME, running, "--running")
    assert (done.code, done.text) == (0, "Cancelled 1 job.\n")
    with pytest.raises(LeaseLost):
        job.finish()
    assert queue.counts()[1:5] == (0, 0, 0, 0)


def put_dead(db, payloads):
    queue = db.queue(NAME, max_attempts=1)
    ids = queue.put_many(payloads)
    for job in queue.take_many(len(ids)):
        job.fail("no")
    return ids


def test_show_joins_its_pages(queue_command, connect):
    ids = put_dead(connect(), range(8))
    for options, count, after in ([], 8, None), (["--limit", "5"], 5, ids[4]), (["--limit", "8"], 8, None):
        shown = json.loads(queue_command("show", NAME, *options, "--json").out)
        assert ([each["id"] for each in shown["dead_letters"]], shown["next"]) == (ids[:count], after)
    assert json.loads(queue_command("show", "new", "--json").out) == {"dead_letters": [], "next": None}
    assert queue_command("show", NAME, *ids[:6], ids[0]).text.count("\n\nid  ") == 5


@pytest.mark.long
def test_show_holds_few_payloads_at_a_time(queue_command, connect, monkeypatch):
    size = 100_000
    ids = put_dead(connect(), ["x" * size] * 60)
    monkeypatch.setattr("click.echo", lambda *args, **options: None)  # the captured output would count too
    for options in [], ["--json"], ids:
        tracemalloc.start()
        try:
            assert queue_command("show", NAME, *options).code == 0
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak < 45 * size


PROGRAM = """
import os, signal
from shardkv import {kind}, Periodic
mail = {kind}({address!r}, keyspace={keyspace!r}).queue("mail", codec="msgpack")
queues = {{mail: [Periodic("tick", ["tick"], every=0.01, overlap=False)]}}
{prefix}def send(job):
    print(job.payload)
    os.kill(os.getpid(), signal.SIGTERM)
"""


@pytest.mark.parametrize(("kind", "prefix"), [("Client", ""), ("AsyncClient", "async ")])
def test_work_serves_the_queues_of_a_program_until_sigterm(shared_cluster, keyspace, connect, tmp_path, kind, prefix):
    program = PROGRAM.format(kind=kind, prefix=prefix, address=shared_cluster.address, keyspace=keyspace)
    (tmp_path / "my_tasks.py").write_text(program)
    command = [sys.executable, "-m", "shardkv", "queue", "work", "my_tasks:queues", "my_tasks:send"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout.startswith("['tick']\n")


@pytest.mark.parametrize(
    ("name", "problem"),
    [("os", "MODULE:NAME"), ("no_such:mail", "Cannot import"), ("os:mail", "has no mail"), ("os:sep", "neither")],
)
def test_work_says_what_is_wrong_with_a_name(run, monkeypatch, name, problem):
    monkeypatch.setattr(sys, "path", sys.path[:])
    done = run("queue", "work", name, "os:getcwd")
    assert done.code == 2 and problem in str(done.err)


def test_work_refuses_a_keyspace_that_it_would_ignore(run):
    done = run("--keyspace", "other", "queue", "work", "os:sep", "os:getcwd")
    assert done.code == 2 and "--keyspace does not apply" in str(done.err)
