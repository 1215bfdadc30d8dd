"""What commands write to users' files, pipes and terminals."""

import gzip
import json
import os
import pty
import subprocess
import sys

import pytest

ROW = b'{"key":"a","value":"1"}\n'
CONTROLS = "x\x1b]0;title\x07\x1b[2J\x9b31m\x7f"


@pytest.mark.parametrize("link", [os.symlink, os.link])
def test_an_export_writes_through_a_link_and_makes_the_file_private(run, router, tmp_path, link):
    router.store = {b"a": b"1"}
    real = tmp_path / "real"
    real.write_text("old" * 99)
    real.chmod(0o640)
    link(real, tmp_path / "link")
    assert run("export", str(tmp_path / "link")).code == 0
    assert (real.read_bytes(), real.stat().st_mode & 0o777) == (ROW, 0o600)
    assert real.samefile(tmp_path / "link")


def test_an_export_writes_to_a_pipe_and_appends_to_a_descriptor(run, router, tmp_path):
    router.store = {b"a": b"1"}
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "log").write_bytes(b"old\n")
    with (
        open(os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as pipe,
        open(tmp_path / "log", "a") as log,
    ):
        run("export", str(tmp_path / "pipe"))
        run("export", f"/dev/fd/{log.fileno()}")
        assert (pipe.read(), (tmp_path / "log").read_bytes()) == (ROW, b"old\n" + ROW)


@pytest.mark.parametrize("name", ["link", "/dev/fd/1"])
def test_any_name_of_standard_output_gets_only_the_rows(router, tmp_path, name):
    router.store = {b"a": b"1"}
    (tmp_path / "link").symlink_to("/dev/stdout")
    (tmp_path / "log").write_bytes(b"old\n")
    with open(tmp_path / "log", "a") as log:
        subprocess.run([sys.executable, "-m", "shardkv", "export", "--json", tmp_path / name], stdout=log, check=True)
    assert (tmp_path / "log").read_bytes() == b"old\n" + ROW


def test_the_name_of_an_export(run, router, tmp_path):
    router.store = {b"a": b"1"}
    target = tmp_path / "a.csv.gz"
    refusal = run("export", str(target)).err
    assert "would get JSON lines" in refusal and "Only a table" in refusal and not target.exists()
    assert run("export", str(target), "--format", "jsonl").code == 2 and not target.exists()
    target = tmp_path / "a.jsonl.gz"
    words = "export", str(target)
    assert [run(*words, "--prefix", "none").code for _ in range(2)] == [0, 0]
    assert run(*words).code == 0 and target.stat().st_mode & 0o777 == 0o600
    assert run(*words, "--prefix", "none").code == 2
    assert gzip.decompress(target.read_bytes()) == ROW
    assert run("export", str(tmp_path / "a.jsonl")).err == "Exported 1 row.\n"


def test_an_export_names_the_other_keyspaces(run, shared_cluster):
    name = shared_cluster.new_keyspace("hash", shards=1)
    said = run("export", "-", "--keyspace", name, "--router", shared_cluster.address, "--timeout", "30").err
    left_out = said.partition(": ")[2].partition(". Export each")[0].split(", ")
    assert ("default" in left_out, name in left_out) == (True, False)


@pytest.mark.parametrize("line", ["get a", "get a --json", "get ?@", "scan", "scan --json", "export -", "import -"])
def test_stored_bytes_do_not_control_a_terminal(run, router, monkeypatch, line):
    router.store = {b"a": CONTROLS.encode()}
    assert run("get", "a").out == CONTROLS.encode()
    ours, theirs = pty.openpty()
    with open(theirs, "w", encoding="utf-8") as terminal, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", terminal)
        patch.setattr(sys, "stderr", terminal)
        run(*line.replace("@", CONTROLS).split(), stdin=f"{CONTROLS},b\n".encode())
        print("END", flush=True)
        shown = ""
        while "END" not in shown:
            shown += os.read(ours, 4096).decode()
    os.close(ours)
    assert "title" in shown
    assert shown.replace("\r\n", "").replace("\t", "").isprintable()
    if shown.startswith("{"):
        assert json.loads(shown.splitlines()[0])["value"] == CONTROLS
