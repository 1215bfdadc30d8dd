"""An import outlasts what passes by itself. After a change of sites it ends, and says how to continue."""

import time
from pathlib import Path

import pytest

from shardkv import Client, ClusterMismatch, KeyspaceFull, ReadOnly, RouterUnavailable, WritesBlocked
from shardkv.importing import import_files, parts, storing
from tests.shardkv.cli.importing_world import write

ROWS = 3


def read_only(role, cluster_id="other"):
    return ReadOnly("Read-only.", detail={"role": role, "cluster_id": cluster_id}, hint="Connect to that cluster.")


@pytest.fixture
def run_import(importer, monkeypatch):
    """Return a function that imports some rows. After the first, each write raises the next error, or calls it."""
    monkeypatch.setattr(parts, "BATCH_ROWS", 1)
    monkeypatch.setattr("shardkv.base.outages.PAUSE_MAX_S", 0)
    write("a.csv", "id\n" + "".join(f"{number}\n" for number in range(ROWS)))
    original = Client._run

    def run(*events):
        waiting = [lambda: None, *events]

        def run_calls(client, *arguments):
            event = waiting.pop(0) if waiting else lambda: None
            if isinstance(event, Exception):
                raise event
            event()
            return original(client, *arguments)

        monkeypatch.setattr(Client, "_run", run_calls)
        return import_files(importer.db, "a.csv", key="id", progress_file="progress")

    return run


@pytest.mark.parametrize("error", [WritesBlocked("A flush fails.", detail={"temporary": True}), read_only("frozen")])
def test_it_outlasts_a_failing_flush_and_a_cancelled_switch(run_import, error):
    assert run_import(error, error).imported == ROWS


@pytest.mark.parametrize("last", [read_only("standby"), read_only("superseded", ""), KeyspaceFull("Full.")])
def test_it_ends_at_once_if_an_operator_must_act_and_can_be_resumed(run_import, last):
    with pytest.raises(type(last), match=r"1 row.+To continue"):
        run_import(read_only("frozen"), last)
    assert Path("progress").exists()


def test_it_warns_of_a_promotion_if_its_cluster_is_dead(run_import, monkeypatch):
    monkeypatch.setattr(storing, "RETRY_S", 0)
    with pytest.raises(RouterUnavailable, match=r"To continue.+After `standby promote`, omit --resume"):
        run_import(RouterUnavailable("No router answers."))


def test_it_starts_over_after_a_promotion(run_import):
    with pytest.raises(ReadOnly, match="repeat the whole import") as caught:
        run_import(read_only("superseded"))
    assert "--resume" not in caught.value.hint and not Path("progress").exists()


def test_it_ends_if_its_client_has_followed_a_promoted_standby(run_import, importer, monkeypatch):
    bond = importer.db._locator.identity.bond
    with pytest.raises(ClusterMismatch, match="repeat the whole import"):
        run_import(lambda: monkeypatch.setattr(bond, "moved_at", time.monotonic()))


def test_it_keeps_its_progress_if_an_unrelated_cluster_answers(run_import):
    with pytest.raises(ClusterMismatch) as caught:
        run_import(ClusterMismatch("Another one answers.", detail={"expected": "east", "found": "other"}))
    assert "repeat the whole import" not in str(caught.value) and Path("progress").exists()
