"""`export --format parquet` and `Dataset.to_parquet`."""

import json
import random
import shutil
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass, make_dataclass
from decimal import Decimal
from pathlib import Path
from unittest import mock

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from shardkv import Admin, Client, InvalidArgument, ShardUnavailable, SnapshotLost, Table
from shardkv.cli.data.export_parquet import parse_schema
from shardkv.cli.data.export_snapshot import take_snapshot
from shardkv.client.core.snapshot_calls import close_call
from shardkv.contrib.arrow import Dataset
from shardkv.contrib.arrow.exporting import read_plan
from shardkv.contrib.arrow.reading import PageConverter
from shardkv.importing.arrow.folders import Folder
from shardkv.importing.arrow.manifest import EXACT, MANIFEST, PLAN, is_exported, read_manifest
from tests.worlds.s3 import BUCKET, s3_server
from tests.worlds.waiting import until

ROWS = {b"\xff%d" % number: bytes(range(number)) for number in range(100)}
LATER = dict.fromkeys(ROWS, b"later")
GOLDEN = Path(__file__).parent / "golden"


@pytest.fixture
def folder(tmp_path):
    return Folder(tmp_path / "out")


@pytest.fixture
def export(run, url, db, folder):
    db.put_many(ROWS)
    common = ["--format", "parquet", "--router", url, "--timeout", "60"]
    return lambda *options, to=folder: run("export", str(to), *common, *options)


OWN = {"_expires_at_ms": None, "_exact": None}


def table_in(folder):
    if folder.is_local:
        table = pq.read_table(folder.path)
    else:
        names = sorted(name for name in folder.sizes() if name.endswith(".parquet"))
        table = pa.concat_tables(pq.read_table(pa.BufferReader(folder.read(name))) for name in names)
    assert read_manifest(folder).rows == len(table)
    return table


def rows_in(folder, column="_value"):
    table = table_in(folder)
    rows = dict(zip(table["_key"].to_pylist(), table[column].to_pylist(), strict=True))
    assert len(rows) == len(table)
    return rows


@contextmanager
def failing_in_the_second_file():
    pages, started = PageConverter.pages, []

    def fail(reader, partition, **options):
        started.append(partition)
        yield from pages(reader, partition, **options)
        if len(started) == 2:
            raise ShardUnavailable("A node is down.")

    with mock.patch.object(PageConverter, "pages", fail):
        yield


def test_an_export_without_a_schema_is_exact(db, export, folder, tmp_path, monkeypatch):
    monkeypatch.setattr("shardkv.client.core.partitions.CLOCKS_AGREE_MS", 60_000)  # for a busy machine
    before = time.time()
    db.put("ttl", "x", ttl=1000)
    assert json.loads(export("--json").out) == {"exported": 101}
    assert rows_in(folder) == ROWS | {b"ttl": b"x"}
    expiries = rows_in(folder, "_expires_at_ms")
    assert before + 999 < expiries[b"ttl"] / 1000 < time.time() + 1001
    assert {expiries[key] for key in ROWS} == {None}
    assert read_manifest(folder).snapshot
    assert export("--no-snapshot", to=(again := Folder(tmp_path / "again"))).code == 0
    assert rows_in(again, "_expires_at_ms") == expiries
    assert "is not empty" in export().err
    assert "Exported 101 rows" in export("--resume").err
    assert "Exported 101 rows" in export("--resume", to=again).err


@pytest.mark.parametrize("exists", [False, True])
def test_an_export_is_private(export, tmp_path, exists):
    top = tmp_path / "top"
    if exists:
        top.mkdir(0o755)
    with failing_in_the_second_file():
        export(to=(place := top if exists else top / "below"))
    assert {path.stat().st_mode & 0o777 for path in top.glob("**")} == {0o600, 0o700}
    assert export("--resume", to=place).code == 0
    assert {path.stat().st_mode & 0o777 for path in top.glob("**")} == {0o600, 0o700}


def test_an_incomplete_export_fails_in_every_reader_and_resumes_after_a_split(db, export, folder, shared_cluster):
    with failing_in_the_second_file():
        assert "--resume" in export("--no-snapshot").err
    [done] = folder.sizes().keys() - {PLAN}
    with pytest.raises(pa.ArrowInvalid, match="incomplete"):
        pq.read_table(folder.path)
    with pytest.raises(InvalidArgument, match="incomplete"):
        read_manifest(folder)
    assert "has an incomplete export" in export().err
    for other in (["--prefix", "a"], ["--schema", "_key:binary"], ["--keyspace", "default"]):
        assert "differs" in export("--resume", *other).err
    assert "started without a snapshot" in export("--resume", "--snapshot").err
    with Admin(shared_cluster.address, timeout=60) as admin:
        admin.wait_job(admin.split_shard(admin.shards(db.keyspace)[0].id).id)
    db.put_many(LATER)
    assert export("--resume").code == 0
    kept = pq.read_table(folder.path_of(done))["_key"].to_pylist()
    assert kept and rows_in(folder) == LATER | {key: ROWS[key] for key in kept}


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_resumed_export_never_mixes_two_moments(db, export, folder, has_ended):
    def is_open(partition):
        with suppress(SnapshotLost):
            return [*partition]

    def wait_until_closed():
        until(lambda: not any(map(is_open, plan.files(db._locator).values())))

    with failing_in_the_second_file():
        assert "stays open" in export().err
    db.put_many(LATER)
    assert "started with a snapshot" in export("--resume", "--no-snapshot").err
    plan = read_plan(folder)
    if has_ended:
        db._run_one(close_call(plan.snapshot.name), None)
        wait_until_closed()
        files, refused = folder.sizes(), export("--resume")
        assert refused.code == 2 and folder.sizes() == files
        assert "deletes 1 finished file" in refused.err and "--yes" in refused.err and "--no-snapshot" in refused.err
    assert ("has ended" in export("--resume", *["--yes"] * has_ended).err) == has_ended
    assert rows_in(folder) == (LATER if has_ended else ROWS)
    wait_until_closed()


@pytest.fixture
def hashed_db(shared_cluster):
    """A client whose two shards both get some of ROWS."""
    with Client(shared_cluster.address, keyspace=shared_cluster.new_keyspace("hash", shards=2), timeout=60) as db:
        yield db


def test_repeated_lost_and_late_tasks(hashed_db, folder):
    db = hashed_db
    db.put_many(ROWS)
    late = []

    def lose_tasks(task, arguments):
        late.append(lambda: task(arguments[1]))
        return [task(arguments[0])]

    with db.snapshot() as first:
        with pytest.raises(InvalidArgument, match="is missing"):
            Dataset(first.partitions()).to_parquet(str(folder), map=lose_tasks)
        db.put_many(LATER)
        with db.snapshot() as second:
            with pytest.raises(InvalidArgument, match="one snapshot"):
                Dataset([first.partitions()[0], second.partitions()[1]]).to_parquet(str(folder))
            with pytest.raises(InvalidArgument, match="start_over=True"):
                Dataset(second.partitions()).to_parquet(str(folder), resume=True)
            states, twice = [], lambda task, arguments: [task(each) and task(each) for each in arguments]
            assert (
                Dataset(second.partitions()).to_parquet(
                    str(folder), map=twice, resume=True, start_over=True, progress=states.append
                )
                == 100
            )
        with pytest.raises(InvalidArgument, match="does not find the plan"):
            late[0]()
    assert rows_in(folder) == LATER
    assert states[0].rows == 0 < states[1].rows < states[2].rows == 100


@dataclass
class Item:
    id: int
    weight: float
    tags: list[str]


def test_columns_from_a_schema_or_a_table(db, export, folder, tmp_path):
    db.put("csv:1", '{"n": "NA", "price": "1.50"}')
    options = ["--prefix", "csv:", "--schema", "_key:string, n:int, price:decimal(5,2)"]
    refused = export(*options, "--snapshot", to=tmp_path / "refused").err
    assert "b'csv:1' does not fit" in refused and "stays open" not in refused
    assert export(*options, "--null", "NA").code == 0
    assert table_in(folder).to_pylist() == [{"_key": "csv:1", "n": None, "price": Decimal("1.50")}]
    assert parse_schema(folder.path_of(max(folder.sizes()))) == parse_schema(options[-1])
    db.table(Table("items", Item, key="id")).put(Item(1, 0.5, ["a"]))
    assert export("--table", "items", "--snapshot", to=(items := Folder(tmp_path / "items"))).code == 0
    assert table_in(items).to_pylist() == [{"id": 1, "weight": 0.5, "tags": '["a"]'} | OWN]


def test_the_columns_of_a_table_are_those_of_the_snapshot(db, export, folder):
    def put_with(*names):
        record = make_dataclass("Record", [("id", int), *((name, int, 7) for name in names)])
        db.table(Table("items", record, key="id")).put(record(1))

    def after_a_new_field(*arguments):
        put_with("before")
        return take_snapshot(*arguments)

    put_with()
    options = ["--table", "items", "--snapshot", "--resume"]
    with (
        mock.patch("shardkv.cli.data.export_parquet.take_snapshot", after_a_new_field),
        failing_in_the_second_file(),
    ):
        assert "stays open" in export(*options).err
    put_with("before", "after")
    assert export(*options, "--keyspace", "default").code != 0
    assert export(*options).code == 0
    assert table_in(folder).to_pylist() == [{"id": 1, "before": 7} | OWN]


@pytest.mark.parametrize("same", [[], ["--file-size", "1024K"]])
def test_a_resumed_export_refuses_another_file_size(export, folder, same):
    with failing_in_the_second_file():
        assert export("--file-size", "1M").code != 0
    assert "without --file-size" in export("--resume", "--file-size", "2M").err
    assert export("--resume", *same).code == 0
    assert rows_in(folder) == ROWS


@pytest.mark.long
def test_dask_workers_resume_an_export_and_name_a_bad_row(db, export, folder, tmp_path):
    import distributed

    with failing_in_the_second_file():
        assert export("--snapshot").code != 0
    db.put_many(LATER)
    db.table(Table("items", Item, key="id")).put(Item(1, 0.5, []))
    loopback = {"host": "127.0.0.1", "dashboard_address": "127.0.0.1:0", "worker_dashboard_address": "127.0.0.1:0"}
    with (
        distributed.LocalCluster(n_workers=1, **loopback) as workers,
        mock.patch.object(PageConverter, "pages", side_effect=AssertionError("read by the command")),
    ):
        options = ["--snapshot", "--dask", workers.scheduler_address]
        assert "Exported 100 rows" in export(*options, "--resume").err
        assert rows_in(folder) == ROWS
        assert "Exported 1 row" in export(*options, "--table", "items", to=tmp_path / "items").err
        refused = export(*options, "--schema", "n:int", to=tmp_path / "refused").err
        assert "does not fit the schema" in refused and "stays open" not in refused


def test_any_schema_is_read_or_refused():
    rng, words = (
        random.Random(1),
        ["a", "a:", ":", ",", " ", "int", "decimal(99,2)", "timestamp[ns]", "é", "\udcff", "("],
    )
    for _ in range(500):
        text = "".join(rng.choices(words, k=rng.randrange(6)))
        with suppress(InvalidArgument):
            assert len(parse_schema(text)) == text.count(":")


@pytest.mark.parametrize(
    "words", ["x --jobs 2", "x --resume", "s3://a/b", ".", "- --format parquet", "x --format parquet --null NA"]
)
def test_options_that_do_not_apply_are_refused(run, url, words):
    assert run("export", *words.split(), "--router", url).code == 2


def test_format_1_stays_readable_and_changes_to_a_folder_are_noticed(folder):
    shutil.copytree(GOLDEN / "format-1", folder.path)
    assert table_in(folder).schema == EXACT and is_exported(table_in(folder).schema)
    assert rows_in(folder) == {b"\0\xff": b"", b"plain": b"text", b"ttl": b"\x80"}
    assert [key for key, expiry in rows_in(folder, "_expires_at_ms").items() if expiry] == [b"ttl"]
    assert len(read_plan(Folder(GOLDEN / "format-1-incomplete")).parts) == 2
    part, manifest = (Path(folder.path_of(name)) for name in (max(folder.sizes()), MANIFEST))
    for change, message in [
        (part.with_name("more.parquet").touch, "does not belong"),
        (lambda: part.write_bytes(b"cut"), "has 3 bytes"),
        (part.unlink, "is missing"),
        (lambda: manifest.write_text('{"shardkv_export": 2}'), "has format 2"),
        (lambda: manifest.write_text('{"shardkv_export": 1'), "is damaged"),
    ]:
        change()
        with pytest.raises(InvalidArgument, match=message):
            read_manifest(folder)


@pytest.mark.long
def test_processes_resume_an_export_to_s3(db, export, tmp_path, monkeypatch):
    with s3_server(tmp_path) as variables:
        for name, value in {**variables, "AWS_EC2_METADATA_DISABLED": "true"}.items():
            monkeypatch.setenv(name, value)
        folder = Folder(f"s3://{BUCKET}/lake/day")
        with failing_in_the_second_file():
            assert "A node is down" in export("--snapshot", to=folder).err
        assert len(folder.sizes()) == 2
        db.put_many(LATER)
        assert "Exported 100 rows" in export("--snapshot", "--resume", "--jobs", "2", to=folder).err
        assert rows_in(folder) == ROWS and len(folder.sizes()) == 3
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
        assert "Cannot list s3://" in export(to=folder).err


def test_an_import_restores_an_export_and_the_golden_copy(db, export, folder, run, url):
    db.put("expiring", "x", ttl=1000)
    assert export().code == 0
    db.delete_range(all=True)
    for place in (folder, GOLDEN / "format-1"):
        assert run("import", str(place), "--router", url, "--timeout", "60").code == 0
    assert dict(db.scan()) == ROWS | {b"expiring": b"x", b"\0\xff": b"", b"plain": b"text", b"ttl": b"\x80"}
    assert 900 < db.ttl("expiring") < 1060 < db.ttl("ttl") < db.ttl("plain")
    assert "is incomplete" in run("import", str(GOLDEN / "format-1-incomplete"), "--router", url).err
