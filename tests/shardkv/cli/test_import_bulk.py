"""`import --bulk` on a real cluster, and imports on Dask. tests/node/test_bulk.py has the builder."""

import os
import sys
from pathlib import Path
from unittest import mock

import pytest

from shardkv import Admin
from shardkv.contrib.arrow.writing import write_arrow
from shardkv.control.commands.restore import stagings
from shardkv.errors import InvalidArgument, ShardUnavailable
from shardkv.importing import import_files
from shardkv_node.bulk import bulk_load
from tests.shardkv.cli.importing_world import write

BULK = ("in", "--key", "id", "--bulk")


def stagings_of(importer):
    with Admin(importer.cluster.address) as admin:
        topology = admin._for_backup(0, None).topology()
    return [keyspace.name for keyspace, restoring in stagings(topology) if restoring.target == importer.db.keyspace]


@pytest.mark.parametrize("jobs", [1, pytest.param(2, marks=pytest.mark.long)])
def test_a_new_keyspace_and_its_replacement(importer, jobs):
    write("in/day=1/a", {"id": range(500)})
    write("in/day=2/b.csv", "id\nlast\n")
    name = f"{importer.db.keyspace}-new"
    words = (*BULK, "--keyspace", name, "--jobs", jobs)
    result = importer(*words, "--partition", "range", "--shards", 3, "--ttl", "1h")
    assert (result["imported"], result["shards"]) == (501, 3)
    with (
        importer.cluster.client(keyspace=name, codec="json", timeout=60) as db,
        Admin(importer.cluster.address) as admin,
    ):
        value, version = db.get("7", with_version=True)
        assert value == {"id": 7, "day": "1"} and 3000 < db.ttl("last") <= 3600
        db.put("7", "written", if_version=version)
        assert "has data" in importer.refused(*words)
        importer(*words, "--replace", "--yes", "--prefix", "p:")
        assert f"replaces keyspace {name}" in importer.messages
        assert "rows, tables and queues will be deleted, also those outside --prefix" in importer.messages
        assert db.count() == db.count(prefix="p:") == 501 and "changes from" not in importer.messages
        assert db.get("p:7", with_version=True)[1] != version
        assert [each.partition for each in admin.keyspaces() if each.name == name] == ["range"]
        admin.drop_keyspace(name)
    assert os.listdir() == ["in"]


def test_a_change_of_the_kind_is_warned_of(importer):
    write("in/a.csv", "id\n1\n")
    name = f"{importer.db.keyspace}-kind"
    with Admin(importer.cluster.address) as admin:
        admin.create_keyspace(name, shards=1)
        for kind, advice in ("range", "{tag} no longer keeps a batch"), ("hash", "logs need a {tag}"):
            importer(*BULK, "--keyspace", name, "--replace", "--yes", "--partition", kind, "--shards", 1)
            for part in f"to {kind}.", "since the export are lost, versions change, and watches expire", advice:
                assert part in importer.messages
        admin.drop_keyspace(name)


def test_a_failed_load_changes_nothing_and_resumes(importer):
    importer.db.put("old", "1")
    words = (*BULK, "--replace", "--yes")
    first = write("in/a.csv", "id\n1\n2\n")
    write("in/b", {"id": [2, None]})
    assert "in/b, row 2" in importer.refused(*words)
    assert set(os.listdir()) == {"in", f"{importer.db.keyspace}.shardkv-load"}  # B9
    built = [*Path().glob("*.shardkv-load/**")]
    assert len(built) > 4 and {path.stat().st_mode & 0o077 for path in built} == {0}
    assert "unfinished load" in importer.refused(*words)
    assert "options of the first run" in importer.refused(*words, "--resume", "--prefix", "p")
    modified = os.stat(first).st_mtime_ns
    os.utime(write(first, "unread\n"), ns=(modified, modified))
    write("in/b", {"id": [2, 3]})
    assert "1 row repeated a key, such as 2." in importer.refused(*words, "--resume")
    with mock.patch("shardkv.backup.restoring.swap_checks.owners_of", side_effect=InvalidArgument("No.")):
        message = importer.refused(*words, "--resume", "--last-wins")
    assert "--resume" in message and "keyspace drop" not in message and "--id" not in message
    assert not stagings_of(importer)
    assert importer.rows() == {"old": 1}
    assert importer(*words, "--resume", "--last-wins")["repeated"] == 1
    assert importer.rows() == {"1": {"id": "1"}, "2": {"id": 2}, "3": {"id": 3}}


def test_a_staging_that_remains_is_named_and_used_again(importer):
    def stopped_by(error):
        with (
            mock.patch("shardkv.backup.restoring.swap_checks.owners_of", side_effect=error),
            pytest.raises(type(error)) as caught,
        ):
            bulk_load(admin, "a.csv", importer.db.keyspace, key="id", shards=1, resume=True, on_progress=seen.append)
        return str(caught.value)

    write("a.csv", "id\n1\n")
    seen = []
    with Admin(importer.cluster.address, timeout=60) as admin:
        message = stopped_by(KeyboardInterrupt())
        [staging] = stagings_of(importer)
        assert f"keyspace drop {staging}" in message and "--id" not in f"{message} {seen}"
        with mock.patch.object(Admin, "drop_keyspace", side_effect=ShardUnavailable("No.")):
            assert f"keyspace drop {staging}" in stopped_by(InvalidArgument("No."))
        stopped_by(ZeroDivisionError())
    assert not stagings_of(importer)


@pytest.mark.parametrize("folder", ["in/_temporary", "in/day=1/.spark-staging-7"])
def test_the_output_of_an_unfinished_job_replaces_nothing(importer, folder):
    importer.db.put("old", "1")
    write("in/a.csv", "id\n1\n")
    write(f"{folder}/0/b.csv", "id\n2\n")
    assert f"{folder} exists" in importer.refused(*BULK, "--replace", "--yes")
    assert importer.rows() == {"old": 1} and os.listdir() == ["in"]


def test_refusals_leave_no_build(importer):
    importer.db.put("old", "1")
    write("in/a.csv", "id\n")
    for words, expected in [
        ([], "no unexpired rows"),
        (["--replicas", 2], "1, 3 or 5"),
        (["--shards", 0], "shards, not 0"),
        (["--split-at", "a", "--partition", "hash"], "Split keys"),
    ]:
        assert expected in importer.refused(*BULK, "--replace", "--yes", *words)
    assert importer.rows() == {"old": 1} and os.listdir() == ["in"]


def test_a_load_that_outlasts_its_ttl_replaces_nothing(importer):
    importer.db.put("old", "1")
    write("in/a.csv", "id\n1\n")
    assert "TTL has passed" in importer.refused(*BULK, "--replace", "--yes", "--ttl", "0.001")
    assert importer.rows() == {"old": 1} and os.listdir() == ["in"]


def test_a_terminal_is_asked_before_any_work(importer, monkeypatch):
    importer.db.put("old", "1")
    write("in/a.csv", "id\n1\n")
    assert "pass --yes" in importer.refused(*BULK, "--replace")
    for stream in (sys.stdin, sys.stderr):
        monkeypatch.setattr(stream, "isatty", lambda: True)
    monkeypatch.setattr("click.confirm", lambda *_, **__: False)
    assert importer._run(*BULK, "--replace")[0] == 1
    assert importer.rows() == {"old": 1} and os.listdir() == ["in"]


@pytest.mark.long
@pytest.mark.timeout(400)
def test_on_the_workers_of_dask(importer):
    import dask.dataframe as dd
    import distributed

    for day in range(3):
        write(f"in/{day}.parquet", {"id": range(100 * day, 100 * day + 100)})
    expected = {str(number): {"id": number} for number in range(300)}
    db = importer.db
    with (
        distributed.LocalCluster(n_workers=2, host="127.0.0.1", dashboard_address="127.0.0.1:0") as workers,
        distributed.Client(workers) as dask,
        Admin(importer.cluster.address, timeout=60) as admin,
        mock.patch(
            "shardkv.importing.arrow.stored_rows.ArrowRows.batches", side_effect=AssertionError("read by the caller")
        ),
    ):
        frame = dd.read_parquet(os.path.abspath("in"))
        for load in [
            lambda: importer("in", "--key", "id", "--dask", workers.scheduler_address),
            lambda: importer(*BULK, "--replace", "--yes", "--dask", workers.scheduler_address),
            *[lambda: import_files(db, "in", key="id", map=dask.map)] * 2,
            *[lambda: write_arrow(db, frame, key="id")] * 2,
            lambda: bulk_load(admin, "in", db.keyspace, key="id", map=dask.map),
            lambda: bulk_load(admin, frame, db.keyspace, key="id", partition="range"),
        ]:
            load()
            assert importer.rows() == expected
            db.delete_many(list(expected))
        write("in/bad", {"id": [1, None]})
        assert "in/bad, row 2" in importer.refused(*BULK, "--dask", workers.scheduler_address)
