"""An export reads one moment by default, and names --no-snapshot if it cannot."""

import json
import signal
import subprocess
import sys
from contextlib import closing
from dataclasses import dataclass

import pytest

from shardkv import Admin, Client, Overloaded, Table
from shardkv.cli.data import export, export_snapshot
from shardkv.client.core.snapshot_calls import close_call
from tests.worlds.cluster import ClusterWorld
from tests.worlds.waiting import until


@dataclass
class Note:
    id: int
    text: str


NOTES = Table("notes", Note, key="id")
COMMANDS = [["export"], ["table", "export", "notes"], ["export", "--format", "parquet"]]


@pytest.fixture
def url(shared_cluster):
    url = f"shardkv://{shared_cluster.address}/{shared_cluster.new_keyspace(shards=1)}?timeout=60"
    with Client(url) as db:
        db.table(NOTES).put_many([Note(id, "x" * 10_000) for id in range(20)])
    return url


@pytest.mark.parametrize("command", COMMANDS)
def test_a_lost_snapshot_names_the_option(run, url, tmp_path, monkeypatch, command):
    take = Client.snapshot

    def lost(db, **options):
        snapshot = take(db, **options)
        db._run_one(close_call(snapshot._name), None)
        return snapshot

    monkeypatch.setattr(Client, "snapshot", lost)
    done = run(*command, str(tmp_path / "out"), "--router", url)
    assert done.code == 3 and "has ended" in done.err and "--no-snapshot" in done.err
    assert not (tmp_path / "out").is_file()
    assert run(*command, str(tmp_path / "other"), "--no-snapshot", "--router", url).code == 0


def test_a_wait_for_a_snapshot_names_the_option(run, url, monkeypatch):
    take, refusals = Client.snapshot, [Overloaded("Node a has 64 open snapshots.")]

    def refused_once(db, **options):
        if refusals:
            raise refusals.pop()
        return take(db, **options)

    monkeypatch.setattr(Client, "snapshot", refused_once)
    done = run("export", "-", "--router", url)
    assert done.code == 0 and "64 open snapshots" in done.err and "--no-snapshot" in done.err


ENDS_ITSELF = """
import os, signal, sys
from shardkv.cli.data import export
from shardkv.cli.main import main

def patient_pages(source, **bounds):
    print(source._name.id[:4].hex(), flush=True)
    os.kill(os.getpid(), signal.SIGTERM)

export.patient_pages = patient_pages
main(sys.argv[1:])
"""


@pytest.mark.parametrize("command", [COMMANDS[0], pytest.param(COMMANDS[1], marks=pytest.mark.long)])
def test_sigterm_leaves_neither_a_file_nor_a_snapshot(url, shared_cluster, tmp_path, command):
    words = [sys.executable, "-c", ENDS_ITSELF, *command, "out", "--router", url]
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == -signal.SIGTERM and done.stdout and not [*tmp_path.iterdir()], done.stderr
    with Admin(shared_cluster.address) as admin:
        until(lambda: done.stdout.strip() not in [each.id for each in admin.status().snapshots])


@pytest.mark.long
def test_the_snapshot_outlasts_a_reader_that_pauses(run, url, shared_cluster, monkeypatch):
    as_lines, pauses = export.as_lines, [True]

    def pause_once(*rows):
        if pauses and pauses.pop():
            with Client(url) as db, Admin(shared_cluster.address) as admin:
                idle = db.snapshot(keep=3)  # it is younger, so only a renewal lets the other one outlast it
                for is_open in (True, False):
                    until(lambda: is_open == (idle._name.id[:4].hex() in [s.id for s in admin.status().snapshots]))  # noqa: B023
        return as_lines(*rows)

    monkeypatch.setattr(export_snapshot, "KEEP_S", 2)
    monkeypatch.setattr(export, "as_lines", pause_once)
    done = run("export", "-", "--json", "--router", url)
    assert done.code == 0 and json.loads(done.err.splitlines()[0])["exported"] > 20


@pytest.mark.long
def test_a_full_disk_refuses_the_snapshot_without_a_wait(run, tmp_path):
    config = '[engine]\ndisk_reserve_bytes = "1000T"\n'
    with closing(ClusterWorld(tmp_path, "--nodes", "1", "--shards", "1", config=config)) as world:
        world.start()
        for command in (COMMANDS[0], COMMANDS[2]):
            words = [*command, str(tmp_path / command[-1]), "--router", world.address]
            done = run(*words)
            assert done.code == 3 and "--no-snapshot" in done.err and "Retrying" not in done.err, done.err
            assert run(*words, "--no-snapshot").code == 0
