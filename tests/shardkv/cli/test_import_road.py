"""Every destination and every way of running reads the same files alike, and says what may surprise."""

import gzip
import json
import os
import re
from dataclasses import dataclass, field
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from unittest import mock

import pyarrow as pa
import pytest
from xxhash import xxh3_64_hexdigest, xxh3_128_hexdigest

from shardkv import Client, InvalidArgument, Overloaded, Table
from shardkv.client.core.calls import PageCall
from shardkv.importing import import_files, parts, storing
from shardkv.importing.arrow.s3 import settings_with_profile
from tests.shardkv.cli.importing_world import write
from tests.worlds.s3_mock import LOCATION, mock_s3


@dataclass
class Visit:
    id: str
    page: str
    day: str


def arrow_file(columns, new=pa.ipc.new_file):
    table, sink = pa.table(columns), pa.BufferOutputStream()
    with new(sink, table.schema) as writer:
        writer.write(table)
    return sink.getvalue().to_pybytes()


@pytest.fixture
def s3():
    with mock_s3() as server:
        os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
        yield server


@pytest.fixture
def dask_options():
    import distributed

    loopback = {"host": "127.0.0.1", "dashboard_address": "127.0.0.1:0", "worker_dashboard_address": "127.0.0.1:0"}
    with distributed.LocalCluster(n_workers=1, **loopback) as workers:
        yield ["--dask", workers.scheduler_address]


@pytest.mark.parametrize(
    "way", ["plain", "resume", "s3", *(pytest.param(each, marks=pytest.mark.long) for each in ("jobs", "dask"))]
)
@pytest.mark.parametrize("destination", ["keyspace", "table", "build"])
def test_the_same_files_give_the_same_rows(importer, request, destination, way):
    def columns(*ids):
        return {"id": ids, "page": ["é"] * len(ids), "Secret": ["x"] * len(ids)}

    write("in/day=03/a.parquet", columns("a", "b"))
    write("in/day=03/b.feather", arrow_file(columns("c")))
    write("in/day=03/c.arrow", arrow_file(columns("d"), pa.ipc.new_stream))
    write("in/day=03/d.json.gz", gzip.compress(json.dumps(pa.table(columns("e", "f")).to_pylist()).encode()))
    write("in/README.md", "# Visits\n")
    write("in/dataset_info.json", '{\n"rows": 8}')
    write("in/old/a.csv", "no rows")
    visits = importer.db.table(Table("visits", Visit, key="id", indexes={"day": "day"}))
    words = ["--key", "id", *["--bulk"] * (destination == "build")]
    if destination == "table":
        visits.migrate()
        importer.command, words = ["table", "import", "visits"], []
    words += [LOCATION if way == "s3" else "in", "--ignore", "secret", "--exclude", "old/*"]
    if way == "resume":
        write("in/day=03/e.csv", "id,page,secret\ng\n")
        assert "--resume" in importer.refused(*words)
    write("in/day=03/e.csv", "id,page,secret\ng,é,x\nh,é,x\n")
    if way == "s3":
        request.getfixturevalue("s3").load(Path("in"))
    if way == "dask":
        words += request.getfixturevalue("dask_options")
    assert importer(*words, *{"resume": ["--resume"], "jobs": ["--jobs", 2]}.get(way, []))["imported"] == 8
    assert "Skipped 2 descriptions" in importer.messages and "differ in format" in importer.messages
    found = map(vars, visits.index("day").scan("03")) if destination == "table" else importer.rows().values()
    assert list(found) == [{"id": id, "page": "é", "day": "03"} for id in "abcdefgh"]
    assert os.listdir() == ["in"]


@dataclass
class Sale:
    id: int
    total: Decimal = Decimal("1.50")
    at: datetime | None = None
    is_paid: bool = False
    tags: list[str] = field(default_factory=list)
    opens: time = time(9, 30)
    lasts: timedelta = timedelta(minutes=90)


def test_a_table_imports_its_own_export_and_typed_columns(importer):
    sales = importer.db.table(Table("sales", Sale, key="id"))
    stored = [Sale(1), Sale(2, Decimal(7), datetime(2026, 3, 1, tzinfo=UTC), True, ["a"])]
    sales.put_many(stored)
    importer.command = ["export", "--format", "parquet", "--table", "sales"]
    importer("text")
    assert "'total' has decimals as text" in importer.messages
    importer("exact", "--types", "total:decimal(18,2),opens:time,lasts:duration")
    assert "Warning" not in importer.messages
    importer.command = ["table", "import", "sales"]
    for folder in ("text", "exact"):
        sales.delete(1)
        sales.delete(2)
        importer(folder)
        assert list(sales.scan()) == stored and "gives the field" not in importer.messages
    importer(write("a", {"ID": [3.0], "total": [None], "tags": [["b"]]}))
    assert sales.get(3) == Sale(3, tags=["b"])
    assert "a, row 2: the field id is" in importer.refused(write("a", {"id": [4, 4.5]}))


@pytest.mark.parametrize(("first", "again"), [("1", {"3", "4"}), ("0", {"0", "2", "3", "4"})])
def test_a_program_resumes_inside_a_text_file_unless_its_start_has_changed(importer, monkeypatch, first, again):
    monkeypatch.setattr(parts, "BATCH_ROWS", 2)
    with pytest.raises(InvalidArgument, match="at least 2 rows"):
        import_files(importer.db, write("a.csv", "id\n1\n2\n3\n4,4\n"), key="id", progress_file="p")
    importer.db.delete_range(all=True)
    write("a.csv", f"id\n{first}\n2\n3\n4\n")
    assert import_files(importer.db, "a.csv", key="id", progress_file="p", resume=True).imported == 4
    assert importer.rows().keys() == again


def test_a_position_of_0_8_0_resumes(importer):
    file = write("a.csv", "id\n1\n2\n")
    digest = xxh3_64_hexdigest(b"id\n1\n")
    position = {"path": os.path.abspath(file), "rows": 1, "expired": 0, "offset": 5, "digest": digest}
    write("p", f'{{"key": "id", "keyspace": "{importer.db.keyspace}"}}\n{json.dumps(position)}\n')
    assert import_files(importer.db, file, key="id", progress_file="p", resume=True).imported == 2
    assert list(importer.rows()) == ["2"]


def test_the_finished_parts_of_0_7_0_resume(importer):
    files = write("a.csv", "id\n1\n"), write("b.csv", "id\n2\n")
    id = xxh3_128_hexdigest(ascii((os.path.abspath("a.csv"), 5, os.stat("a.csv").st_mtime_ns, {})).encode())
    write("p", f'{{"key": "id", "keyspace": "{importer.db.keyspace}"}}\n["{id}", 1, 0]\n')
    assert import_files(importer.db, files, key="id", progress_file="p", resume=True).imported == 2
    assert list(importer.rows()) == ["2"]


@pytest.mark.parametrize(
    ("command", "method"),
    [
        ("import a.csv --key id", "ping"),
        ("import a.csv --key id", "_run"),
        ("table import visits a.csv", "transact"),
        ("export out.jsonl", "_run_one"),
        ("export --format parquet out", "_run_one"),
    ],
)
def test_an_overload_outlasts_the_patience_for_outages(importer, monkeypatch, command, method):
    importer.db.table(Table("visits", Visit, key="id")).migrate()
    write("a.csv", "id,page,day\na,b,c\n")
    clock = mock.Mock()
    clock.monotonic = lambda: sum(call.args[0] for call in clock.sleep.call_args_list)
    original = getattr(Client, method)

    def refuse(client, *arguments, **options):
        if clock.monotonic() < 20 * storing.RETRY_S and (method != "_run_one" or isinstance(arguments[0], PageCall)):
            raise Overloaded("Full.", detail={"retry_after_ms": 50_000})
        return original(client, *arguments, **options)

    monkeypatch.setattr(Client, method, refuse)
    monkeypatch.setattr(Client, "_direct_call", lambda client, calls, timeout: calls[0])
    monkeypatch.setattr("shardkv.base.retrying.time", clock)
    monkeypatch.setattr("shardkv.client.blocking.client_partitions.time", clock)
    importer.command = command.split()
    assert max(importer().values()) >= 1
    assert min(call.args[0] for call in clock.sleep.call_args_list) >= 50


@pytest.mark.parametrize(
    ("name", "mark"), [("Iceberg", "metadata/v2.metadata.json"), ("Hudi", ".hoodie/a"), ("Delta", "_delta_log/0.json")]
)
def test_tables_whose_files_have_deleted_rows(importer, s3, name, mark):
    write(f"lake/t/{mark}", "{}")
    write("lake/t/data/a.csv", "id\n1\n")
    s3.load(Path("lake"))
    for place in ("lake", "lake/t", f"{LOCATION}/t"):
        message = importer.refused(place, "--key", "id")
        assert name in message and "write_arrow" in message and not importer.rows()
    for words in (["lake/t/data", "--bulk"], ["lake/t/data/a.csv"], [f"{LOCATION}/t/data"]):
        message = importer.refused(*words, "--key", "id")
        assert name in message and "write_arrow" in message
        assert importer(*words, "--key", "id", "--allow-deleted")["deleted_rows_may_return"]
    s3.fault = lambda method, key: 403 if method == "LIST" else None
    assert importer(f"{LOCATION}/t/data/a.csv", "--key", "id") == {"imported": 1, "expired": 0}


@pytest.mark.parametrize(
    ("name", "data", "options", "expected"),
    [
        ("a.parquet", b"", [], "is empty"),
        ("a.csv.GZ", b"", ["--bulk"], "is empty"),
        ("a", b"ORC\x0a\x06\x00", [], "is ORC"),
        ("a", b"Obj\x01", ["--format", "parquet"], "is Avro"),
        ("a", b"PARE\x40\0\0\0", [], "is encrypted Parquet"),
        ("a", b"id\n1\n", ["--format", "parquet"], "is text"),
        ("a", b"id\n1\n", ["--include", "a"], "only below a folder"),
        ("a", arrow_file({"id": [1]})[:-20], [], "Arrow file is damaged"),
    ],
    ids=range(8),
)
def test_a_refusal_names_its_cause(importer, name, data, options, expected):
    assert expected in importer.refused(write(name, data), "--key", "id", *options)


def test_data_with_the_name_of_a_description_is_no_description(importer):
    write("in/metadata.json", '{"id": 1}\n')
    assert importer("in", "--key", "id")["imported"] == 1
    write("in/metadata.json", '{"id": 1}\nbroken\n')
    assert "line 2" in importer.refused("in", "--key", "id")
    write("in/a.json", '{"id": 2}\n')
    for text in ('{"di": 1}\n{"id": 3}\n', json.dumps([{"di": 1}, {"id": 3, "text": "x" * 2**20}])):
        write("in/metadata.json", text)
        assert "metadata.json, line 1" in importer.refused("in", "--key", "id")


@pytest.mark.parametrize("column", ["ORCID", "Obj"])
def test_the_text_files_of_hive_are_no_binary_format(importer, column):
    assert importer(write("a", f"{column}\x01id\nx\x011\n"), "--key", "id", "--delimiter", "\x01")["imported"] == 1


@pytest.mark.parametrize("batch_rows", [1, 2])
@pytest.mark.parametrize(
    ("whole", "row", "between"),
    [("id\n%s\n", "%s", "\n"), ("%s\n", '{"id": %s}', "\n"), ("[%s]", '{"id": %s}', ", ")],
    ids=["csv", "lines", "array"],
)
def test_a_table_resumes_inside_a_text_file(importer, monkeypatch, whole, row, between, batch_rows):
    def file_with(*ids):
        return write("a", whole % between.join(row % id for id in ids))

    monkeypatch.setattr(parts, "BATCH_ROWS", batch_rows)
    sales = importer.db.table(Table("sales", Sale, key="id"))
    sales.migrate()
    importer.command = ["table", "import", "sales"]
    assert "until then: 4 records" in importer.refused(file_with(1, 2, 3, 4, "true", 6))
    sales.delete(4)
    assert importer(file_with(1, 2, 3, 4, 5, 6), "--resume") == {"imported": 6, "repeated": 0}
    assert [sale.id for sale in sales.scan()] == [1, 2, 3, 5, 6]


def test_a_column_that_would_give_wrong_keys_or_values_is_refused(importer):
    importer.command = ["import", "--last-wins"]
    noon = datetime(2026, 3, 1, 12)
    for first, second, expected in [
        ([1, 2], {"x": [2.0]}, "one id"),
        ([1, 2], "x\n2.0\n", "one id"),
        ([noon], {"x": [noon.replace(tzinfo=UTC)]}, "one instant"),
        ([2.0**60], {"x": [1.0]}, "lost digits"),
        ([1], pa.table([[2]], pa.schema([pa.field("x", "int64", metadata={"ARROW:extension:name": "odd"})])), "raw"),
    ]:
        message = importer.refused(write("a", {"x": first}), write("b", second), "--key", "x")
        assert expected in message and '"x"' in message and not importer.rows()
    assert importer(write("a", {"x": [2.0**60]}), "--key", "{x:.0f}")["imported"] == 1
    assert importer(write("a", {"x": [2]}), write("b", {"x": [2.0]}), "--key", "{x:.0f}")["repeated"] == 1
    assert "two keys" not in importer.messages


@pytest.mark.long
def test_the_intervals_and_variants_of_duckdb_are_refused(importer):
    import duckdb

    duckdb.sql("copy (select 1 id, [interval 1 day] a, {'n': 1}::variant b, uuid() c, null d) to 'a.parquet'")
    assert 'column "b" has the type VARIANT' in importer.refused("a.parquet", "--key", "id", "--ignore", "a")
    assert 'column "a" has the type INTERVAL' in importer.refused("a.parquet", "--key", "id", "--ignore", "b")
    assert importer("a.parquet", "--key", "id", "--ignore", "a", "--ignore", "b")["imported"] == 1


def test_chosen_columns(importer):
    rows = [{"key": f"k{number}", "Value": "1", "more": "x"} for number in range(3)]
    csv = "key,Value,more\n" + "".join(",".join(row.values()) + "\n" for row in rows)
    for data in (pa.Table.from_pylist(rows), json.dumps(rows), csv):
        importer(write("a", data), "--key", "key", "--columns", "value")
        assert list(importer.rows().values()) == [{"Value": "1"}] * 3
        importer("a", "--ignore", "more")
        assert list(importer.rows().values()) == [1] * 3


def test_s3_is_read_in_few_requests_and_its_errors_are_no_damage(importer, s3):
    requests = []
    s3.fault = lambda method, key: requests.append(method)
    for size, gets in [(1, 2), (2000, 8)]:
        wide = {f"c{at}": [os.urandom(size) for _ in range(60)] for at in range(40)}
        write("in/a.parquet", {"id": range(60)} | wide, row_group_size=15, write_statistics=False)
        s3.load(Path("in"))
        requests.clear()
        assert importer(LOCATION, "--key", "id")["imported"] == 60
        assert requests.count("GET") <= gets
    s3.code = "ExpiredToken"
    for allowed in (1, requests.count("GET") - 1):
        answers = iter([None] * allowed)
        s3.fault = lambda method, key, answers=answers: next(answers, 400) if method == "GET" else None
        message = importer.refused(LOCATION, "--key", "id")
        assert "Renew AWS_SESSION_TOKEN" in message and "damaged" not in message


def test_an_export_to_s3_sends_the_key_for_encryption(importer, s3):
    os.environ.update(AWS_SERVER_SIDE_ENCRYPTION="aws:kms", AWS_SSE_KMS_KEY_ID="payroll")
    keys = {}
    header = "x-amz-server-side-encryption-aws-kms-key-id"
    s3.fault = lambda method, key: keys.update({key: s3.last_headers[header]} if method == "PUT" else {})
    importer.db.put("a", "1")
    importer.command = ["export", "--format", "parquet"]
    importer(LOCATION)
    assert {keys[name] for name in s3.objects} == {"payroll"}
    importer.command = ["import"]
    assert importer(LOCATION)["imported"] == 1


def test_s3_takes_keys_from_the_variables_or_else_from_a_profile(importer, s3, tmp_path):
    def signature():
        importer(LOCATION, "--key", "id")
        return s3.last_headers["Authorization"]

    write("in/a.csv", "id\n1\n")
    s3.load(Path("in"))
    os.environ.update(HOME=str(tmp_path), AWS_REQUEST_PAYER="true")
    write(".aws/credentials", "[default]\naws_access_key_id = first\naws_secret_access_key = dummy\n")
    assert "Credential=dummy/" in signature()
    del os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
    assert "Credential=first/" in signature() and "x-amz-request-payer" in s3.last_headers
    other = f"region = eu-west-1\nendpoint_url = {os.environ['AWS_ENDPOINT_URL']}\n"
    write(".aws/config", f"[profile bare]\n[profile b]\n{other}aws_access_key_id = b\naws_secret_access_key = dummy\n")
    os.environ["AWS_PROFILE"] = "b"
    assert re.search(r"Credential=b/\d+/us-east-1/", signature())
    del os.environ["AWS_REGION"]
    assert re.search(r"Credential=b/\d+/eu-west-1/", signature())
    without_endpoint = {name: value for name, value in os.environ.items() if name != "AWS_ENDPOINT_URL"}
    assert settings_with_profile(without_endpoint).config["endpoint"] == os.environ["AWS_ENDPOINT_URL"]
    for os.environ["AWS_PROFILE"], cause in [("bare", "bare has no keys"), ("missing", "could not be found")]:
        assert cause in importer.refused(LOCATION, "--key", "id")


def test_s3_reads_odd_names_and_refuses_a_bad_variable(importer, s3):
    os.environ["AWS_TIMEOUT"] = "30s"
    write("in/at=09%3A30 é/a[1].csv", "id\n1\n")
    s3.load(Path("in"))
    importer(LOCATION, "--key", "id")
    assert importer.rows() == {"1": {"id": "1", "at": "09:30 é"}}
    os.environ["AWS_TIMEOUT"] = "30"
    assert "Check AWS_TIMEOUT" in importer.refused(LOCATION, "--key", "id")
