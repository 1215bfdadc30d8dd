"""What is different on a terminal: the progress bar, and the shell's completion and history."""

import os
import signal
import sys

import pytest

from shardkv import Admin
from shardkv.cli.options import as_line
from tests.worlds.terminal import HANGS_S, terminal
from tests.worlds.waiting import until


def test_an_import_shows_rate_and_time_left(router, tmp_path):
    source = tmp_path / "in.jsonl"
    source.write_bytes(b"".join(as_line(b"k%05d" % number, b"v" * 50) for number in range(10_000)))
    router.delay_s = lambda op: 0.05
    with terminal("import", str(source), home=tmp_path) as shown:
        shown.wait_for(r"Importing .*%.*ETA.* rows, [\d,]+/s")
        shown.wait_for("Imported 10,000 rows")
        assert shown.process.wait(HANGS_S) == 0


def test_the_shell_completes_keys_and_remembers_lines(router, tmp_path):
    router.store = {b"user:1000": b"John"}
    with terminal("shell", home=tmp_path) as shown:
        shown.wait_for("shardkv>")
        shown.type("get user:1\t")
        shown.wait_for("000")
        shown.type("\r")
        shown.wait_for(r"John\s+shardkv>")
        shown.type("nonsense\r")
        shown.wait_for(r"No such command 'nonsense'[^>]*shardkv>")
        asked = len(router.requests)
        router.delay_s = lambda op: 10
        shown.type("count\r")
        until(lambda: len(router.requests) > asked)
        shown.process.send_signal(signal.SIGINT)
        shown.wait_for(r"Interrupted\.\s+shardkv>")
        router.delay_s = lambda op: 0
        shown.type("quit\r")
        assert shown.process.wait(HANGS_S) == 0
    with terminal("shell", home=tmp_path) as shown:
        shown.wait_for("shardkv>")
        shown.type("\x1b[A" * 4 + "\r")
        shown.wait_for(r"John\s+shardkv>")
        shown.type("\x04")
        assert shown.process.wait(HANGS_S) == 0


@pytest.mark.long
def test_an_interrupted_import_says_how_far_it_came_and_resumes_above_its_bar(router, tmp_path):
    source = tmp_path / "in.jsonl"
    source.write_bytes(b"".join(as_line(b"k%05d" % number, b"v" * 50) for number in range(40_000)))
    router.delay_s = lambda op: 0.2
    with terminal("import", str(source), home=tmp_path) as shown:
        shown.wait_for("Importing .*[1-9],000 rows")
        shown.process.send_signal(signal.SIGINT)
        shown.wait_for(r"Interrupted\. \d+,000 rows were stored\. To continue, run the same command with --resume\.")
        assert shown.process.wait(HANGS_S) == 130
    router.delay_s = lambda op: 0.0
    with terminal("import", str(source), "--resume", home=tmp_path) as shown:
        assert "ETA" not in shown.wait_for(r"Resuming after \d+,000 rows\.\r\n")
        shown.wait_for(r"Imported 40,000 rows: \d+,000 in the earlier run")


def test_an_export_into_a_pipe_shows_no_bar_and_ends_quietly_when_its_reader_does(router, tmp_path):
    router.store = {b"k%05d" % number: b"v" * 50 for number in range(30_000)}
    command = f"{sys.executable} -m shardkv export - | head -1"
    with terminal(home=tmp_path, program=["sh", "-c", command]) as shown:
        assert shown.process.wait(HANGS_S) == 0
        assert shown.wait_for(r"\}\r\n").endswith('{"key":"k00000","value":"' + "v" * 50 + '"}\r\n')
        assert shown.rest() == ""


def test_bench_tells_what_it_does_meanwhile(router, tmp_path):
    with terminal("bench", "--keys", "500", "--seconds", "1.2", home=tmp_path) as shown:
        shown.wait_for("mixed: loading 500 records")
        shown.wait_for(r"mixed: \d s, [\d,]+ operations, [\d,]+ per second\r")
        shown.wait_for(r"\rmixed: [\d,]+ operations in \d\.\d+ s")


def test_delete_range_asks_and_takes_no_for_an_answer(tmp_path, router):
    router.store = {b"a": b"1", b"b": b"2"}
    for answer, code, left in (("n", 1, 2), ("", 1, 2), ("y", 0, 0)):
        with terminal("delete-range", "--all", home=tmp_path) as shown:
            shown.wait_for(rf"This would delete 2 keys \(all of them\) in keyspace default at {router.address}\.")
            shown.wait_for(r"Continue\? \[y/N\]")
            shown.type(f"{answer}\r")
            shown.wait_for("Deleted 2 keys" if code == 0 else "Nothing was changed")
            assert shown.process.wait(HANGS_S) == code
        assert len(router.store) == left


@pytest.mark.long
def test_a_job_shows_a_bar_and_goes_on_when_the_watching_is_interrupted(tmp_path, shared_cluster):
    keyspace = shared_cluster.new_keyspace(shards=1)
    with Admin(shared_cluster.address) as admin:
        with shared_cluster.client(keyspace=keyspace, timeout=30) as db:
            db.put_many({f"{number:04d}": os.urandom(2000) for number in range(1500)})
        until(lambda: (admin.shards(keyspace)[0].bytes or 0) > 1_000_000, what="the node has measured it")
        (shard,) = admin.shards(keyspace)
        other = next(node.name for node in admin.nodes() if node.name != shard.node)
        router = ("--router", shared_cluster.address)
        with terminal("shard", "move", str(shard.id), other, "--rate", "0.1", *router, home=tmp_path) as shown:
            shown.wait_for(r"Plan: move 1 shard \([\d.]+ MB\) in about \d+ s")
            shown.wait_for(r"job \d+ move 0/1 shards running: ship .*%.*/s")
            job = admin.jobs()[-1].id
            shown.process.send_signal(signal.SIGINT)
            shown.wait_for(rf"Job {job} continues in the background; `shardkv job cancel {job}` cancels it")
            assert shown.process.wait(HANGS_S) == 130
        assert admin.job(job).state == "running"
        with terminal("job", "watch", str(job), *router, home=tmp_path) as shown:
            shown.wait_for(rf"job {job} move 0/1 shards running")
            admin.set_job_rate(job, 1_000_000_000)
            shown.wait_for(rf"Job {job} \(move\) finished")
            assert shown.process.wait(HANGS_S) == 0


def test_dropping_a_keyspace_asks_and_takes_no_for_an_answer(tmp_path, shared_cluster):
    name = shared_cluster.new_keyspace(shards=1)
    with Admin(shared_cluster.address) as admin:
        for answer, code in (("n", 1), ("y", 0)):
            with terminal("keyspace", "drop", name, "--router", shared_cluster.address, home=tmp_path) as shown:
                shown.wait_for(
                    f"Keyspace {name} at {shared_cluster.address} and all its data will be permanently deleted"
                )
                shown.type(f"{answer}\r")
                assert shown.process.wait(HANGS_S) == code
            assert (name in [each.name for each in admin.keyspaces()]) == (answer == "n")
