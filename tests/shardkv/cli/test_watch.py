"""`shardkv watch` on a real cluster."""

import json
import signal
import subprocess
from contextlib import closing

import pytest

from shardkv.cli.main import main
from tests.worlds.cluster import shardkv
from tests.worlds.wired_cluster import WiredCluster


@pytest.fixture
def db(shared_cluster):
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=1), timeout=60) as db:
        yield db


@pytest.fixture
def command(shared_cluster, db):
    return ["watch", "--router", shared_cluster.address, "--keyspace", db.keyspace, "--timeout", "60"]


@pytest.fixture
def run(command, capfd):
    def run(*arguments, code=0):
        exit_code = main([*command, *map(str, arguments)])
        out, errors = capfd.readouterr()
        assert exit_code == code, errors
        return errors if code else out

    return run


def test_lines_continue_from_the_cursor_file(db, run, tmp_path):
    arguments = "--prefix", "k", "--initial", "--cursor-file", tmp_path / "cursor", "--keep", "2d"
    db.put_many({"k1": "a\tb\x1b", "k2": "v", "other": "v"})
    assert run(*arguments, "--limit", 1) == "put\tk1\ta\\tb\\x1b\n"
    assert run(*arguments, "--limit", 2, "--keys-only") == "put\tk2\nready\n"
    version = db.put(b"k\xff", "v", ttl=900)
    db.delete("k1")
    put, delete = map(json.loads, run(*arguments[3:], "--limit", 2, "--json").splitlines())
    assert 800 < put.pop("ttl") <= 900 and put == {"kind": "put", "key_b64": "a/8=", "value": "v", "version": version}
    assert delete == {"kind": "delete", "key": "k1", "version": delete["version"]}
    assert "from k to l" in run("--prefix", "other", *arguments[3:], code=2)
    assert [path.name for path in tmp_path.iterdir()] == ["cursor"]


def test_a_cursor_file_may_be_saved_again_by_an_editor_and_an_empty_one_is_reported(db, command, run, tmp_path, capfd):
    (file := tmp_path / "cursor").touch()
    assert main([*command, "--cursor-file", str(file), "--limit", "0"]) == 0
    assert f"{file} is empty" in capfd.readouterr().err
    file.write_text(f"\ufeff{file.read_text().strip()} \r\n\r\n")
    db.put("k", "v")
    assert run("--cursor-file", file, "--limit", 1) == "put\tk\tv\n"
    file.write_text(file.read_text(), "utf-16")
    db.put("k", "w")
    assert run("--cursor-file", file, "--limit", 1) == "put\tk\tw\n"


def test_exec_gets_an_event_again_until_it_succeeds(db, run, tmp_path):
    arguments, handled = ("--cursor-file", tmp_path / "cursor"), tmp_path / "handled"
    run(*arguments, "--limit", 0)
    db.put_many(dict.fromkeys("abcde", "$(v)"))
    assert "exited with 1" in run(*arguments, "--exec", f"grep -v c >> '{handled}'", code=1)
    assert "signal 9" in run(*arguments, "--exec", "kill -9 $$", code=1)
    assert handled.read_text() == "put\ta\t$(v)\nput\tb\t$(v)\n"
    assert run(*arguments, "--exec", "cut -f2 | xargs", "--batch", 2, "--limit", 3) == "c d\ne\n"


def test_bad_input_is_refused_and_changes_no_file(run, tmp_path):
    (notes := tmp_path / "notes").write_text("my notes")
    assert f"Cannot continue from {notes}" in run("--cursor-file", notes, code=2) and notes.read_text() == "my notes"
    assert "Cannot write" in run("--cursor-file", tmp_path / "absent/cursor", code=2)
    assert "not both" in run("k", "--prefix", "k", code=2)
    assert "needs --cursor-file" in run("--exec", "cat", code=2)
    assert "needs --exec" in run("--batch", 2, code=2)
    assert "is empty" in run("--exec", " ", "--cursor-file", notes, code=2)
    assert "not a time" in run("--keep", "soon", code=2)
    assert "10 seconds to 7 days" in run("--keep", "8d", code=2)


@pytest.mark.long
def test_a_cursor_continues_in_another_process(db, command, tmp_path):
    with db.watch("k") as watch:
        (tmp_path / "cursor").write_text(watch.cursor)
    db.put("k", "v")
    resumed = shardkv(*command, "--cursor-file", str(tmp_path / "cursor"), "--limit", "1")
    assert subprocess.check_output(resumed) == b"put\tk\tv\n"


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_lines_are_flushed_and_a_signal_ends_it_quietly(db, command, number):
    with subprocess.Popen(
        shardkv(*command, "k", "--initial"), stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        assert process.stdout.readline() == b"ready\n"
        db.put("k", "v")
        assert process.stdout.readline() == b"put\tk\tv\n"
        process.send_signal(number)
        assert b"Traceback" not in process.stderr.read()
    assert process.returncode in (128 + number, -number)


@pytest.mark.long
def test_it_says_when_the_cluster_is_out_of_reach_and_when_it_is_back(tmp_path):
    with closing(WiredCluster(tmp_path, partition="hash", nodes=1, routers=1, config="")) as world:
        world.start()
        command = shardkv("watch", "--initial", "--router", world.addresses[0], "--timeout", "60")
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
            try:
                assert "ready\n" in process.stdout  # a slow start says first that it waits
                world.kill("router-1")
                assert process.stdout.readline().startswith("Waiting for ")
                world.restart("router-1")
                assert process.stdout.readline() == "All shards are back.\n"
            finally:
                process.kill()
