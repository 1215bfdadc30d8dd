"""exists, ttl, expire, persist, pop, counters that expire, and `lock`: as their output and exit codes."""

import functools
import json
import subprocess
import sys

import pytest

from shardkv.cli import progress
from tests.shardkv.conftest import Run
from tests.worlds.cluster import ClusterWorld


@pytest.fixture(scope="module")
def keyspace(shared_cluster: ClusterWorld) -> str:
    return shared_cluster.new_keyspace(shards=2)


@pytest.fixture
def kv(run: Run, shared_cluster: ClusterWorld, keyspace: str) -> Run:
    """`run` in a keyspace of the shared cluster."""
    return functools.partial(run, "--router", shared_cluster.address, "--keyspace", keyspace)


def test_keys_that_expire(kv: Run) -> None:
    for command in (["exists", "k"], ["ttl", "k"], ["expire", "k", "60"], ["persist", "k"]):
        done = kv(*command)
        assert (done.code, done.out, done.err) == (1, b"", "Not found: k\n"), command
    kv("put", "k", "v", "--ttl", "3600")
    assert kv("put", "k", "w", "--keep-ttl").code == 0 and kv("get", "k").text.strip() == "w"
    assert kv("exists", "k").code == 0
    assert 3500 < float(kv("ttl", "k").text) <= 3600
    assert kv("expire", "k", "60").code == 0 and 50 < json.loads(kv("ttl", "k", "--json").out)["ttl"] <= 60
    assert kv("persist", "k").code == 0
    assert (kv("ttl", "k").out, kv("ttl", "k", "--json").out) == (b"inf\n", b'{"ttl":null}\n')
    assert kv("put", "k", "v", "--ttl", kv("ttl", "k").text.strip()).code == 0
    assert kv("expire", "k", "0").code == 2
    kv("incr", "n", "--ttl-if-new", "60")
    assert kv("incr", "n", "--ttl-if-new", "3600").out == b"2\n" and float(kv("ttl", "n").text) <= 60


def test_whether_a_key_exists_as_json(kv: Run) -> None:
    for command in (["exists", "j"], ["expire", "j", "60"], ["persist", "j"]):
        done = kv(*command, "--json")
        assert (done.code, done.out, done.err) == (1, b'{"exists":false}\n', "")
    kv("put", "j", "v")
    for command in (["exists", "j"], ["expire", "j", "60"], ["persist", "j"]):
        done = kv(*command, "--json")
        assert (done.code, done.out, done.err) == (0, b'{"exists":true}\n', "")


def test_pop_default_and_several_deletes(kv: Run, shared_cluster: ClusterWorld, keyspace: str) -> None:
    kv("put", "k", "v")
    done = kv("pop", "k")
    assert (done.out, done.err) == (b"v", f"Deleting 1 key in keyspace {keyspace} at {shared_cluster.address}.\n")
    assert kv("pop", "k").code == 1
    assert kv("pop", "k", "--default", "none").out == b"none" == kv("get", "k", "--default", "none").out
    assert kv("pop", "k", "--default", "-", stdin=b"from a file").out == b"from a file"
    for key in "abc":
        kv("put", key, "v")
    assert json.loads(kv("pop", "c", "--json").out) == {"key": "c", "value": "v"}
    done = kv("delete", "a", "b", "c")
    assert (done.code, done.err.splitlines()) == (
        1,
        [
            f"Deleting 3 keys in keyspace {keyspace} at {shared_cluster.address}.",
            "2 of 3 keys existed and were deleted.",
        ],
    )
    kv("put", "a", "v")
    kv("put", "b", "v")
    assert kv("delete", "a", "b").code == 0


def test_the_shell_has_the_same_words(kv: Run) -> None:
    lines = "exists s\nput s v\nexists s\nttl s\nexpire s 60\npersist s\npop s\npop s\ndelete s t\nexpire s x\n"
    done = kv("shell", stdin=lines.encode())
    assert done.lines == ["ok", "yes", "inf", "ok", "ok", "v"]
    assert done.err.count("Not found: s\n") == 2 and "0 of 2 keys existed" in done.err
    assert "'x' is not a time" in done.err


def test_a_command_runs_while_the_lock_is_held(kv: Run, shared_cluster: ClusterWorld, keyspace: str) -> None:
    code = "import os, sys; print(os.environ['SHARDKV_FENCE']); sys.exit(7)"
    done = kv("lock", "job", sys.executable, "-c", code)
    assert done.code == 7 and int(done.text) > 0
    with shared_cluster.client(keyspace=keyspace) as db:
        with db.lock("job", ttl=60):
            refused = kv("lock", "--wait", "0", "job", sys.executable, "-c", code)
            assert (refused.code, refused.out) == (1, b"") and "was not released" in refused.err
        assert "Cannot run" in kv("lock", "job", "/no/such/command").err and not db.exists("job")
        assert "Put --wait before NAME" in kv("lock", "job", "--wait", "1", "--", "true").err


def test_nothing_is_said_about_waiting_while_a_command_runs(kv: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "SILENT_S", 0.2)
    line = f"lock job {sys.executable} -c 'import time; time.sleep(0.5)'"
    assert kv("shell", stdin=line.encode()).err == ""


def test_a_wait_for_a_lock_is_explained(
    kv: Run, shared_cluster: ClusterWorld, keyspace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "SILENT_S", 0.1)
    with shared_cluster.client(keyspace=keyspace) as db, db.lock("job", ttl=60):
        assert "Waiting for the lock job at" in kv("lock", "--wait", "0.5", "job", "true").err


def test_a_command_ends_when_its_lock_is_lost(shared_cluster: ClusterWorld, keyspace: str) -> None:
    sleeps = "print(flush=True); import time; time.sleep(600)"
    command = [sys.executable, "-m", "shardkv", "--router", shared_cluster.address, "--keyspace", keyspace]
    with (
        subprocess.Popen(
            [*command, "lock", "--ttl", "0.9", "lost", sys.executable, "-c", sleeps],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        ) as process,
        shared_cluster.client(keyspace=keyspace) as db,
    ):
        assert process.stdout is not None and process.stdout.readline() == b"\n"
        db.put("lost", "taken over", ttl=60)
        _, errors = process.communicate(timeout=60)
        assert process.returncode == 1 and b"The lock 'lost' expired" in errors
