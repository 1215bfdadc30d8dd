"""With no options, the export of a table to a file and its import give the same records."""

import bz2
import csv
import dataclasses
import gzip
import json
import lzma
import os
import random
import re
import shutil
import time
from compression import zstd
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any
from uuid import UUID

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
import pydantic
import pytest

from shardkv import Client, Table
from shardkv.importing import parts
from tests.cases import long_only, seeds
from tests.worlds.s3_mock import LOCATION, mock_s3

pytestmark = pytest.mark.blocking_only

GOLDEN = Path(__file__).parent / "golden" / "exports"
FORMATS = ["a.csv", "a.tsv", "a.jsonl", "a.parquet", "folder"]
PIECES = [*"'''=+-@\t\r\n ,;|\"\\1a\uff1d\0\u2028\ufeff\U0001f600", "'_", "-1.5", "null", "NA", "id", "\r\n", "sep=;"]
FORMULA = re.compile(r" *[=+\-@\uff1d]")
NUMBER = re.compile(r"-[\d.]+([eE][-+]?\d+)?")
ZONES = [None, UTC, timezone(timedelta(hours=5, minutes=30)), timezone(-timedelta(hours=8))]


class Color(Enum):
    RED = "red"
    NONE = ""
    SIGNED = "=1"


@dataclass
class Part:
    name: str
    at: datetime | None = None


def a_text(draw):
    return "".join(draw.choices(PIECES, k=draw.randrange(5)))


def a_time(draw):
    start = datetime(draw.choice([2, 1969, 2027, 9998]), 1, 1, tzinfo=draw.choice(ZONES))
    return start + timedelta(microseconds=draw.choice([0, 500_000, draw.randrange(10**13)]))


VALUES = {
    str: a_text,
    int: lambda draw: draw.choice([0, -1, 7, 2**53 + 1, -(2**63)]),
    float: lambda draw: draw.choice([0.0, -0.0, 0.1, -1e-7, 1e300, 5e-324, 2.0**60, draw.random()]),
    bool: lambda draw: draw.random() < 0.5,
    Decimal: lambda draw: Decimal(draw.choice(["0.10", "-1.5", "1E+3", "0.12345678901234567890123"])),
    date: lambda draw: draw.choice([date.min, date(2027, 1, 31), date.max]),
    datetime: a_time,
    timedelta: lambda draw: timedelta(seconds=draw.randrange(-100, 100), microseconds=1),
    UUID: lambda draw: UUID(int=draw.getrandbits(128)),
    bytes: lambda draw: a_text(draw).encode(),
    Color: lambda draw: draw.choice([*Color]),
    list[str]: lambda draw: [a_text(draw) for _ in range(draw.randrange(3))],
    dict[str, int]: lambda draw: {a_text(draw): -1 for _ in range(draw.randrange(3))},
    int | str: lambda draw: draw.choice([1, "1", "", -2]),
    Part: lambda draw: Part(a_text(draw), a_time(draw)),
    Any: lambda draw: draw.choice([None, "null", "", 1.0, [None], {"_exact": 1, "_expires_at_ms": 2}]),
}
NAMES = ["=sum", "Name", "name", "a b", "a;-b", "é", "_key", "_exact", "_expires_at_ms", "a.b", "'", "{x"]


@dataclass
class Column:
    name: str
    type: Any
    is_nullable: bool
    default: Any

    def value(self, draw):
        choices = [VALUES[self.type](draw)] * 3 + [self.default] + [None] * self.is_nullable
        return draw.choice(choices)


def a_type(draw, style, key, columns, names):
    """`names`: those of the fields in JSON. Only structs have them."""
    own = [
        (each.name, each.type | None if each.is_nullable else each.type, lambda each=each: each.default)
        for each in columns
    ]
    if style == "dataclass":
        fields = [(name, kind, field(default_factory=default)) for name, kind, default in own]
        return dataclasses.make_dataclass("Record", [("id", key), *fields])
    if style == "model":
        fields = {name: (kind, pydantic.Field(default_factory=default)) for name, kind, default in own}
        return pydantic.create_model("Record", id=(key, ...), **fields)
    fields = [
        (name, kind, default() if isinstance(default(), int | str | None) else msgspec.field(default_factory=default))
        for name, kind, default in own
    ]
    return msgspec.defstruct("Record", [("id", key, key()), *fields], omit_defaults=draw.random() < 0.7, rename=names)


@pytest.fixture
def db(options):
    with Client(**options, timeout=60) as client:
        yield client


@pytest.fixture
def command(run, options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    target = "--router", options["addresses"], "--keyspace", options["keyspace"], "--timeout", "60"
    return lambda *words, **more: run(*map(str, words), *target, **more)


def succeeded(done):
    assert done.code == 0, done.err
    return done


def refused(done):
    assert done.code == 2, done.err
    return done.err


def export(command, name, file, *options):
    if file == "folder":
        return command("export", "--format", "parquet", "--table", name, file, *options)
    return command("table", "export", name, file, *options)


def expiries(db, name):
    """Return the seconds since 1970 at which each record expires, in key order."""
    rows = db.scan(f'{name}:"', f"{name};", with_ttl=True)
    return [time.time() + (ttl or float("inf")) for _, _, ttl in rows]


@pytest.mark.parametrize("seed", seeds(1, long=20, field_named_key=21))
def test_random_records_come_back_from_every_format(db, command, seed, monkeypatch):
    draw = random.Random(seed)
    monkeypatch.setattr(parts, "BATCH_ROWS", draw.choice([7, 4000]))
    style, key = ["struct", "dataclass", "model"][seed % 3], draw.choice([int, str])
    columns = []
    for number, kind in enumerate(draw.choices([*VALUES, str, str, datetime], k=draw.randrange(2, 9))):
        columns.append(Column(f"f{number}", kind, draw.random() < 0.5, VALUES[kind](draw)))
    names = {each.name: name for each, name in zip(columns, draw.sample(NAMES, len(columns)), strict=True)}
    columns.insert(1, Column("note", str, True, ""))  # every seed has empty texts beside None
    names["note"] = "note"
    keys = [*range(-20, 20)] if key is int else [*dict.fromkeys(["", "id", *(a_text(draw) for _ in range(40))])]
    draw.shuffle(keys)
    # An older type has written half of the records. It lacks one field, and has one that the newer one has lost.
    for own, ids in ((columns[:-1], keys[::2]), (columns[1:], keys[1::2])):
        record_type = a_type(draw, style, key, own, {each.name: names[each.name] for each in own})
        source = db.table(Table("source", record_type, key="id"))
        for ttl, some in ((None, ids[3:]), (draw.choice([None, 5000]) if seed else 5000, ids[:3])):
            source.put_many(
                [record_type(id=id, **{each.name: each.value(draw) for each in own}) for id in some], ttl=ttl
            )
    stored = {key.partition(b":")[2]: json.loads(value) for key, value in db.scan('source:"', "source;")}

    for number, file in enumerate(FORMATS):
        copy = db.table(Table(name := f"copy{number}", record_type, key="id"))
        copy.migrate()
        succeeded(export(command, "source", file))
        for _ in range(2):
            assert "Warning" not in succeeded(command("table", "import", name, file)).err
            assert repr([*copy.scan()]) == repr([*source.scan()]), file  # == ignores zones, and the digits of decimals
            for found, value in db.scan(f'{name}:"', f"{name};"):  # also the field that the type has lost
                record = json.loads(value)
                assert record == {"id": record["id"]} | stored[found.partition(b":")[2]], file
            assert expiries(db, name) == pytest.approx(expiries(db, "source"), abs=30)
            changed = [record_type(id=id, **{each.name: each.value(draw) for each in own}) for id in keys[:10]]
            copy.put_many(changed, ttl=9000)

    assert pq.read_table("a.parquet").num_rows == pq.read_table("folder").num_rows == len(keys)
    assert len([*map(json.loads, Path("a.jsonl").read_bytes().splitlines())]) == len(keys)
    for file, own_delimiter in (("a.csv", ","), ("a.tsv", "\t")):
        for delimiter in ",;\t|":
            with open(file, newline="") as text:
                rows = [*csv.reader(text, delimiter=delimiter)]
            assert not [
                cell
                for row in rows
                for cell in row
                if FORMULA.match(cell) and not is_harmless(cell, delimiter, own_delimiter)
            ]
            assert delimiter != own_delimiter or (len(rows), len({*map(len, rows)})) == (len(keys) + 1, 1)


def is_harmless(cell, delimiter, own_delimiter):
    return delimiter == own_delimiter and NUMBER.fullmatch(cell)


@dataclass
class Product:
    id: int
    name: str
    note: str | None = "none yet"
    stock: int = 0
    at: datetime | None = None


PRODUCTS = Table("products", Product, key="id", unique={"name": "name"})
STORED = [
    Product(-1, "+49 30;=1", "", 7, datetime(2027, 1, 31, 9, tzinfo=ZONES[2])),
    Product(2, "'tis", None, 0, datetime(2027, 1, 31, 9)),
    Product(3, "old"),
]
YEAR_2100 = datetime(2100, 1, 1, tzinfo=UTC).timestamp()


@pytest.fixture
def products(db):
    table = db.table(PRODUCTS)
    table.migrate(name="cents")
    table.put_many(STORED)
    table.put(STORED[0], ttl=YEAR_2100 - time.time())
    db.put("products:a3#", '{"id":3,"name":"old"}')
    return table


def emptied(table):
    table.drop()
    table.migrate()


def assert_restored(db, products):
    assert repr([*products.scan()]) == repr(STORED) and products.verify().ok
    assert expiries(db, "products") == pytest.approx([YEAR_2100, float("inf"), float("inf")], abs=30)


@pytest.mark.parametrize("file", FORMATS)
def test_the_golden_exports_of_format_1(db, products, command, file):
    """Never change the golden files."""
    emptied(products)
    succeeded(command("table", "import", "products", GOLDEN / file))
    assert_restored(db, products)
    assert products.migrate(pytest.fail, name="cents") == 0


@pytest.mark.parametrize("file", [*FORMATS[:-1], *long_only("folder")])
def test_a_table_with_a_later_type_gets_the_same_values(db, products, command, file):
    succeeded(export(command, "products", file))
    products.drop()
    later = dataclasses.make_dataclass("Later", [("price", int, 5)], bases=(Product,))
    table = db.table(Table("products", later, key="id"))
    table.migrate()
    succeeded(command("table", "import", "products", file, *["--jobs", 2] * (file == "folder")))
    assert repr([*table.scan()]) == repr([later(**vars(each)) for each in STORED])
    assert expiries(db, "products")[0] == pytest.approx(YEAR_2100, abs=30)
    table.update(-1, at=None, stock=8)
    succeeded(command("table", "import", "products", file, "--columns", "id,at"))
    assert repr(table.get(-1)) == repr(later(**vars(STORED[0]) | {"stock": 8}))


def test_a_description_applies_only_to_its_file(db, products, command):
    succeeded(command("table", "export", "products", "a.csv"))
    Path("a.csv").write_bytes(Path("a.csv").read_bytes().replace(b",7,", b",8,"))
    emptied(products)
    error = refused(command("table", "import", "products", "a.csv"))
    assert "has changed since" in error and "--spreadsheet" in error
    succeeded(command("table", "import", "products", "a.csv", "--spreadsheet"))
    assert [*products.scan()] == [dataclasses.replace(STORED[0], stock=8), *STORED[1:]]
    assert products.migrate(lambda each: dataclasses.replace(each, stock=1), name="cents") == 3

    Path("a.csv.shardkv-export").write_text('{"shardkv_table_export": 2}')
    assert "reads only format 1" in refused(command("table", "import", "products", "a.csv"))
    Path("a.csv.shardkv-export").write_text("{")
    assert "is damaged" in refused(command("table", "import", "products", "a.csv"))


def test_an_export_that_is_cut_off_inside_a_row_is_refused(products, command):
    products.update(3, stock=1000)
    succeeded(command("table", "export", "products", "a.csv"))
    Path("a.csv").write_bytes(b"id,stock\r\n3,10")
    assert "--allow-partial" in refused(command("table", "import", "products", "a.csv"))
    assert products.get(3).stock == 1000
    succeeded(command("table", "import", "products", "a.csv", "--allow-partial"))
    Path("a.csv").write_text("id,stock\n" + "".join(f"{each.id},11\n" for each in STORED))
    succeeded(command("table", "import", "products", "a.csv"))


@pytest.mark.parametrize("file", ["a.csv", *long_only("a.jsonl")])
def test_an_export_that_is_cut_off_after_a_row_is_refused(products, command, file):
    succeeded(command("table", "export", "products", file))
    Path(file).write_bytes(b"".join(Path(file).read_bytes().splitlines(keepends=True)[:-1]))
    emptied(products)
    assert re.search(
        r"has \d of its \d lines.*--allow-partial", refused(command("table", "import", "products", file)), re.DOTALL
    )
    assert products.count() == 0
    succeeded(command("table", "import", "products", file, "--allow-partial", *["--spreadsheet"] * (file == "a.csv")))
    assert products.count() == len(STORED) - 1


def test_the_footer_of_rewritten_parquet_does_not_apply(db, products, command):
    succeeded(command("table", "export", "products", "a.parquet"))
    rows = pq.read_table("a.parquet")
    footer = {b"shardkv.table": pq.read_metadata("a.parquet").metadata[b"shardkv.table"]}
    edited = rows.set_column(rows.schema.names.index("stock"), "stock", pa.array([1, 2, 3]))
    pq.write_table(edited.replace_schema_metadata(footer), "a.parquet", compression="zstd", write_page_checksum=True)
    emptied(products)
    assert "--ignore _exact" in refused(command("table", "import", "products", "a.parquet"))
    succeeded(command("table", "import", "products", "a.parquet", "--ignore", "_exact"))
    assert [each.stock for each in products.scan()] == [1, 2, 3]
    assert db.get("products:!migration.cents") is None


def test_parquet_holds_an_integer_of_any_size(db, products, command):
    products.update(2, stock=2**70)
    succeeded(command("table", "export", "products", "a.parquet"))
    assert pq.read_table("a.parquet")["stock"].to_pylist() == ["7", str(2**70), None]
    emptied(products)
    succeeded(command("table", "import", "products", "a.parquet"))
    assert products.get(2).stock == 2**70
    assert "table export products FILE.parquet" in refused(export(command, "products", "folder"))


def test_a_folder_of_exports_is_imported_without_their_descriptions(db, products, command):
    Path("in").mkdir()
    succeeded(command("table", "export", "products", "in/a.csv"))
    for words in (["in"], sorted(Path("in").iterdir())):
        emptied(products)
        succeeded(command("table", "import", "products", *words))
        assert_restored(db, products)


@pytest.mark.long
@pytest.mark.parametrize("file", ["a.csv", "a.parquet"])
def test_an_export_is_recognized_in_s3(db, products, command, file):
    Path("in").mkdir()
    succeeded(command("table", "export", "products", f"in/{file}"))
    Path("in/foreign.csv").write_text("id,stock\n3,0\n")
    emptied(products)
    with mock_s3() as s3:
        os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
        s3.load(Path("in"))
        succeeded(command("table", "import", "products", LOCATION, "--last-wins"))
    assert_restored(db, products)
    assert products.migrate(pytest.fail, name="cents") == 0


def test_an_export_resumes_after_its_last_batch(db, products, command, monkeypatch):
    monkeypatch.setattr(parts, "BATCH_ROWS", 1)
    succeeded(command("table", "export", "products", "a.csv"))
    products.delete(3)
    products.put(Product(4, "old"))
    assert "--resume" in command("table", "import", "products", "a.csv").err
    products.delete(4)
    assert "Resuming after 2 rows" in succeeded(command("table", "import", "products", "a.csv", "--resume")).err
    assert_restored(db, products)


def test_only_an_empty_table_takes_over_migrations_and_none_misses_a_record(db, products, command):
    def imported(*options):
        return command("table", "import", "products", "a.jsonl", *options)

    succeeded(command("table", "export", "products", "a.jsonl"))
    products.migrate(name="euros")
    assert "have not passed it" in refused(imported())
    succeeded(imported("--ignore-migrations"))
    emptied(products)
    products.put(Product(9, "new"))
    assert "is not empty" in succeeded(imported()).err and products.count() == 4
    assert db.get("products:!migration.cents") is None
    with pytest.raises(ZeroDivisionError):
        products.migrate(lambda each: 1 / 0, name="half")
    assert "has not finished the migration half" in refused(
        command("table", "import", "products", "-", stdin=b"id\n9\n")
    )
    for file in ("b.csv", "folder"):
        assert "--allow-loss" in refused(export(command, "products", file))
        succeeded(export(command, "products", file, "--allow-loss"))


def test_an_export_that_lacks_a_record_fails(db, products, command):
    db.put("products:a4#", "not JSON")
    assert "--allow-loss" in refused(command("table", "export", "products", "a.csv"))
    assert not [*Path().iterdir()]
    assert "Exported 3 records" in succeeded(command("table", "export", "products", "a.csv", "--allow-loss")).err


def test_an_expired_record_is_skipped(products, command):
    done = succeeded(command("table", "import", "products", "-", stdin=b"id,name,_expires_at_ms\n4,a,1\n5,b,\n"))
    assert "Skipped 1 expired" in done.err and [each.id for each in products.scan()][3:] == [5]
    assert "line 2" in refused(command("table", "import", "products", "-", stdin=b"id,_expires_at_ms\n2,soon\n"))


@pytest.mark.parametrize("file", ["b.csv", "b.jsonl", "b.parquet"])
def test_some_columns_keep_the_other_fields_and_the_expiry(db, products, command, file):
    def imported(rows, *options):
        if file == "b.parquet":
            pq.write_table(pa.Table.from_pylist(rows), file)
        elif file == "b.jsonl":
            Path(file).write_text("\n".join(map(json.dumps, rows)))
        else:
            Path(file).write_text("".join(",".join(map(str, row)) + "\n" for row in [rows[0], *map(dict.values, rows)]))
        return command("table", "import", "products", file, *options)

    succeeded(imported([{"id": -1, "stock": 1}, {"id": 2, "stock": 2}]))
    assert [*products.scan()][:2] == [dataclasses.replace(STORED[at], stock=at + 1) for at in range(2)]
    assert expiries(db, "products")[0] == pytest.approx(YEAR_2100, abs=30)
    error = refused(imported([{"id": 2}, {"id": 4}]))
    assert re.search("(line|row) .: it has no value for the field name. The table has no record with this key", error)
    succeeded(imported([{"id": -1, "name": "a"}, {"id": 4, "name": "b"}], "--replace"))
    assert (products.get(-1), products.get(4)) == (Product(-1, "a"), Product(4, "b"))
    assert expiries(db, "products")[0] == float("inf") and products.verify().ok


def test_an_empty_cell_resets_its_field(products, command):
    succeeded(command("table", "import", "products", "-", stdin=b"id,stock,note\n-1,,\n"))
    assert products.get(-1) == dataclasses.replace(STORED[0], stock=0, note=None)


def test_a_record_with_too_many_index_entries_is_named(db, command):
    tagged = dataclasses.make_dataclass("Tagged", [("id", int), ("tags", list[int])])
    db.table(Table("tagged", tagged, key="id", indexes={"tag": "tags[]"})).migrate()
    rows = "\n".join(json.dumps({"id": id, "tags": [*range(count)]}) for id, count in enumerate([1, 20_000]))
    error = refused(command("table", "import", "tagged", "-", stdin=rows.encode()))
    assert re.search("line 2: .*index entries.*10,?000", error) and "scans" not in error


@pytest.mark.parametrize("words", [["export"], ["table", "export", "products"]], ids=["keyspace", "table"])
def test_a_name_keeps_its_promise(products, command, words):
    for suffix, module in {"gz": gzip, "zst": zstd, "zstd": zstd, "xz": lzma, "bz2": bz2}.items():
        succeeded(command(*words, file := f"a.jsonl.{suffix}"))
        assert b"old" in module.decompress(Path(file).read_bytes())
    succeeded(command(*words, "a.parquet"))
    assert pq.read_table("a.parquet").num_rows >= 3
    for file in ("b.arrow", "b.feather", "b.avro", "b.jsonl.lz4", "b.parquet.gz", "b.tar.gz", "b.gz.gz", "B.XLSX"):
        refused(command(*words, file))
    for file, form in (("b.csv", "jsonl"), ("b.parquet", "jsonl"), ("b.jsonl", "parquet")):
        refused(command(*words, file, "--format", form))
    assert not [*Path().glob("[bB].*")]


def test_columns_that_would_lose_something_fail_a_keyspace_export(db, command):
    db.put("a", '{"n": 9007199254740993}', ttl=1000)
    for schema, problem in {"_key:string,n:int": "expires", "n:float": "lost digits", "m:int": "No row has"}.items():
        error = refused(command("export", "a.parquet", "--schema", schema))
        assert problem in error and "--allow-loss --resume" in error and not Path("a.parquet/_manifest.json").exists()
        succeeded(command("export", "a.parquet", "--schema", schema, "--allow-loss", "--resume"))
        shutil.rmtree("a.parquet")
    succeeded(command("export", "a.parquet", "--schema", "infer"))
    db.delete("a")
    succeeded(command("import", "a.parquet"))
    assert 900 < db.ttl("a") < 1030
