"""A table's field gets the value that its cell means, or a message names the column."""

import json
import math
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import cache
from uuid import UUID

import msgspec
import pyarrow as pa
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from pyarrow import feather
from pydantic import ConfigDict, create_model

from shardkv import InvalidArgument, Table
from shardkv.importing.arrow.inputs import FramePart
from shardkv.importing.parts import RowRules
from shardkv.importing.reader import ReadOptions
from shardkv.importing.records import CellOptions, RecordRules
from shardkv.limits import DEFAULT_LIMITS
from shardkv.tables.history import TypeHistory
from shardkv.tables.table import schema_of
from tests.shardkv.cli.importing_world import write

NOON = datetime(2026, 3, 1, 12)
ID = UUID(int=7)
CELLS = [
    # An Arrow type, a value, the types that it must fill silently, and all that a field may take it to mean
    (pa.int64(), 7, [int, float, Decimal], [7]),
    (pa.int64(), 2**53 + 1, [int, Decimal], [2**53 + 1]),
    (pa.float32(), 7.0, [int, float, Decimal], [7]),
    (pa.float64(), 0.5, [float, Decimal], [0.5]),
    (pa.float64(), math.inf, [], [math.inf, "Infinity"]),
    (pa.decimal128(9, 2), Decimal("1.50"), [float, Decimal], [1.5, "1.50"]),
    (
        pa.decimal128(30, 20),
        Decimal("0.12345678901234567891"),
        [Decimal],
        [Decimal("0.12345678901234567891"), "0.12345678901234567891"],
    ),
    (pa.bool_(), True, [bool], [True]),
    (pa.string(), "tea", [str], ["tea", b"tea"]),
    (pa.large_string(), "rice", [str], ["rice", b"rice"]),  # it is also valid base64
    (pa.binary(), b"tea", [str, bytes], ["tea", b"tea"]),
    (pa.binary_view(), b"\xd7m\xf8", [], [b"\xd7m\xf8"]),  # its base64 is 1234
    (pa.dictionary(pa.int8(), pa.large_binary()), "é".encode(), [str, bytes], ["é", "é".encode()]),
    (pa.date32(), NOON.date(), [date], [NOON.date(), "2026-03-01", datetime(2026, 3, 1)]),
    (pa.timestamp("ms"), NOON, [datetime], [NOON, "2026-03-01T12:00:00.000000000"]),
    (
        pa.timestamp("s"),
        NOON.replace(hour=0),
        [date, datetime],
        [NOON.date(), NOON.replace(hour=0), "2026-03-01T00:00:00.000000000"],
    ),
    (pa.timestamp("us", "UTC"), 0, [datetime], [datetime.fromtimestamp(0, UTC), "1970-01-01T00:00:00.000000000Z"]),
    (pa.timestamp("ns"), 1, [], ["1970-01-01T00:00:00.000000001"]),
    (pa.time32("s"), time(9), [time], [time(9), "09:00:00.000000000"]),
    (pa.time64("ns"), 1, [], ["00:00:00.000000001"]),
    (pa.duration("s"), 90, [timedelta], [timedelta(seconds=90), "PT90S"]),
    (pa.duration("ns"), 1, [], ["PT0.000000001S"]),
    (pa.uuid(), ID.bytes, [UUID], [ID, str(ID)]),
]
SCALARS = [int, float, Decimal, bool, str, bytes, date, datetime, time, timedelta, UUID]
STEPS = ["list", "map", "binary map", "struct", "map as record", "struct as dict"]


@cache
def box(inner):
    return make_dataclass("Box", [("a", inner)])


def wrapped(step, column, annotation):
    """Return a column that contains the other one, the type of its field, and how to get at the inner value."""
    if step == "list":
        return pa.ListArray.from_arrays([0, 1], column), list[annotation], lambda value: value[0]
    if step.startswith("struct"):
        column = pa.StructArray.from_arrays([column], ["a"])
    else:
        column = pa.MapArray.from_arrays([0, 1], pa.array([b"a" if "binary" in step else "a"]), column)
    if step in ("struct", "map as record"):
        return column, box(annotation), lambda value: value.a
    return column, dict[str, annotation], lambda value: value["a"]


def imported(column, record_type):
    """Return the field x as a program reads it, or an error or warnings."""
    schema = schema_of(Table("t", record_type, key="id"))
    history = TypeHistory().with_type(schema.type_mark, schema.paths)
    history = history.with_forms(schema.paths, schema.forms, schema.exact_forms)
    cells = CellOptions(types={}, decimal_comma=False, quoted_empty=None, spreadsheet=False)
    table = RecordRules("t", msgspec.structs.replace(schema.declared, history=history), cells)
    part, notes = FramePart("The frame", pa.table({"id": [1], "x": column})), []
    try:
        [batch] = part.batches(RowRules(ReadOptions(), DEFAULT_LIMITS, table), notes.append)
    except InvalidArgument as error:
        return None, [error.message]
    return (None if notes else schema.codec.decode(batch.values[0]).x), notes


def check(cell, scalar, steps, is_model):
    kind, value, fills, meanings = cell
    column, annotation, ways_in = pa.array([value], kind), scalar, []
    for step in steps:
        column, annotation, way_in = wrapped(step, column, annotation)
        ways_in.insert(0, way_in)
    if is_model:
        record_type = create_model("R", id=(int, ...), x=(annotation, ...))
        # pydantic stores bytes as their text
        meanings = meanings + [each.encode() for each in meanings if isinstance(each, str)]
    else:
        record_type = make_dataclass("R", [("id", int), ("x", annotation)])
    found, messages = imported(column, record_type)
    case = kind, annotation, is_model, messages
    if messages:
        assert scalar not in fills, case
        assert all('column "x' in each or "field x" in each for each in messages), case
    else:
        for way_in in ways_in:
            found = way_in(found)
        assert found in meanings, case


@given(st.sampled_from(CELLS), st.sampled_from(SCALARS), st.lists(st.sampled_from(STEPS), max_size=3), st.booleans())
@example(CELLS[10], str, [], False)
@example(CELLS[10], bytes, [], True)
@example(CELLS[10], bytes, ["binary map", "list"], False)
@example(CELLS[9], bytes, [], False)
@example(CELLS[1], float, [], False)
@example(CELLS[15], date, ["struct"], False)
@settings(max_examples=40)
def test_a_drawn_column_gives_an_equal_value_or_a_message(cell, scalar, steps, is_model):
    check(cell, scalar, steps, is_model)


@pytest.mark.long
@pytest.mark.parametrize("is_model", [False, True])
@pytest.mark.parametrize("steps", [[], *([step] for step in STEPS)], ids=str)
def test_every_arrow_type_against_every_type_of_field(steps, is_model):
    for cell in CELLS:
        for scalar in SCALARS:
            check(cell, scalar, steps, is_model)


@dataclass
class Line:
    sku: str
    count: int = 1


def pairs(*items, key="string"):
    return pa.array([list(items)], pa.map_(pa.type_for_alias(key), pa.int8()))


@pytest.mark.parametrize(
    ("column", "annotation", "expected"),
    [
        (pairs(), dict, {}),
        (pairs((1, 2), key="int8"), dict[int, int], {1: 2}),
        (pairs((b"\xff", 2), key="binary"), dict[bytes, int], {b"\xff": 2}),
        (pairs(("a", 2)), list[tuple[str, int]], [("a", 2)]),
        (pa.array([{"sku": b"tea", "count": None}]), Line, Line("tea")),
        (pairs(("a", 1), ("a", 2)), dict[str, int], "a repeated key"),
        (pairs((1, 2), key="int8"), dict, "keys are not strings"),
        (pairs(("a", 2)), dict[int, int], "needs the kind integer"),
        (pairs(("a", 2)), object, "lists of pairs"),
        (pa.array([b"tea"]), object, "may be bytes or str"),
        (pa.array([b"\xff"]), str, "not UTF-8"),
    ],
    ids=range(11),
)
def test_maps_structs_and_binary_values(column, annotation, expected):
    found, messages = imported(column, make_dataclass("R", [("id", int), ("x", annotation)]))
    assert expected in " ".join(messages) if isinstance(expected, str) else (found, messages) == (expected, [])


def test_a_model_that_reads_base64_gets_it():
    config = ConfigDict(val_json_bytes="base64", ser_json_bytes="base64")
    model = create_model("R", id=(int, ...), x=(bytes, ...), __config__=config)
    assert imported(pa.array([b"\xff\xfe"]), model) == (b"\xff\xfe", [])


@dataclass
class Customer:
    name: str
    region: str = "eu"
    since: date | None = None
    photo: bytes = b""
    tags: dict[str, str] = field(default_factory=dict)


@pytest.fixture
def customers(importer):
    table = importer.db.table(Table("customers", Customer, key="name"))
    table.migrate()
    importer.command = ["table", "import", "customers"]
    return table


def test_a_definition_of_0_8_0_needs_base64_until_a_program_writes(importer, customers):
    definition = json.loads(importer.db.get("customers:!definition"))
    del definition["history"]["exact_forms"]
    importer.db.put("customers:!definition", json.dumps(definition))
    refusal = importer.refused(write("a", {"name": [b"ann"], "region": [b"us"], "photo": [b"\xff"]}))
    assert 'column "region"' in refusal and "call migrate()" in refusal
    importer("a", "--base64", "region", "--base64", "photo")
    assert customers.get("ann") == Customer("ann", "dXM=", photo=b"\xff")
    customers.migrate()  # as the error advises
    importer("a")
    assert customers.get("ann") == Customer("ann", "us", photo=b"\xff") and 'column "' not in importer.messages


@pytest.mark.parametrize(
    "data",
    [{"name": ["a", "b", "c"]}, "name\na\nb\nc\n", '{"name": "a"}\n{"name": "b"}\n{"name": "c"}\n'],
    ids=range(3),
)
def test_a_folder_above_the_input_replaces_a_default(importer, customers, monkeypatch, data):
    write("run=1/region=x/Region=u%20s/since=2026-03-01/part", data)
    monkeypatch.chdir("run=1/region=x")
    for place in ("Region=u%20s", "Region=u%20s/since=2026-03-01", "Region=u%20s/since=2026-03-01/part"):
        importer(place, "--columns", "name,region,since")
        assert list(customers.scan()) == [Customer(name, "u s", date(2026, 3, 1)) for name in "abc"]
        assert '"Region=u s"' in importer.messages and "--columns" not in importer.messages
    importer(place, "--ignore", "region", "--replace")
    assert customers.get("c").region == "eu"


def test_a_folder_above_the_input_changes_no_value_of_a_file_and_no_keyspace(importer, customers):
    importer(write("region=us/since=latest/a", "name,REGION,since\na,asia,\n"))
    assert customers.get("a") == Customer("a", "asia")
    assert 'folder "since=latest"' in importer.refused(write("region=us/since=latest/a", "name\na\n"))
    importer("region=us/since=latest/a", "--ignore", "since")
    assert customers.get("a") == Customer("a", "us")
    importer(write("name=b/a", "region\nus\n"))
    assert customers.get("b") == Customer("b", "us")
    importer(write("name=b/b", "Report, March\n\nname,region\nc,asia\n"))  # the key's column still shows the header
    assert customers.get("c") == Customer("c", "asia")
    importer.command = ["import"]
    importer("name=b/a", "--key", "region")
    assert json.loads(importer.db.get("us")) == {"region": "us"}


@pytest.mark.parametrize(
    "data", ["name,since\na,2026-03-01 00:00:00\n", '{"name": "a", "since": "2026-03-01T00:00:00.000"}']
)
def test_the_dates_of_pandas_are_read(importer, customers, data):
    importer(write("a", data))
    assert customers.get("a").since == date(2026, 3, 1)
    assert "must be a date" in importer.refused(write("a", data.replace("00:00:00", "00:00:01")))


@dataclass
class Document:
    id: int
    page_count: int = 1
    digest: str | None = ""
    line: Line | None = None


@pytest.fixture
def documents(importer):
    table = importer.db.table(Table("documents", Document, key="id"))
    table.migrate()
    importer.command = ["table", "import", "documents"]
    return table


WITH_GAPS = [
    {"id": [1, 2, 3], "Page Count": [None, 3, None]},
    "id,Page Count\n1,\n2,3\n3,\n",
    '{"id": 1}\n{"id": 2, "Page Count": 3}\n{"id": 3}\n',
]


@pytest.mark.parametrize("data", WITH_GAPS, ids=range(3))
@pytest.mark.parametrize("words", [["page_count=7/a"], ["a", "--columns", "id,page_count,"]], ids=["folder", "columns"])
def test_a_field_takes_the_files_own_column_and_its_gaps(importer, documents, data, words):
    write(words[0], data)
    importer(*words)
    assert [each.page_count for each in documents.scan()] == [1, 3, 1]
    assert "Warning" not in importer.messages


def test_columns_prefers_the_exact_name(importer, documents):
    importer(write("a", "id,Page Count,page_count\n1,2,3\n"), "--columns", "id,page_count")
    assert documents.get(1).page_count == 3


def test_a_binary_column_is_text_or_base64_in_all_files(importer, documents):
    write("in/a", {"id": [1], "digest": [b"tea"], "line": [{"sku": b"tea"}]})
    for writer in (write, lambda name, data: feather.write_feather(pa.table(data), name)):
        writer("in/b", {"id": range(2, 22), "digest": [None] * 19 + [b"\xff"]})
        assert '--base64 "digest"' in importer.refused("in")
        importer("in", "--base64", "digest")
        assert documents.get(1) == Document(1, 1, "dGVh", Line("tea")) and documents.get(21).digest == "/w=="


def test_a_late_binary_value_names_the_option_that_imports_it(importer, documents, monkeypatch):
    monkeypatch.setattr("shardkv.importing.arrow.inputs.SAMPLE_ROWS", 8)
    write("a", {"id": range(12), "line": [{"sku": b"tea"}] * 11 + [{"sku": b"\xff"}]})
    refusal = importer.refused("a")
    assert "row 12" in refusal and '--base64 "line.sku"' in refusal
    importer("a", "--base64", "line.sku")
    assert {each.line.sku for each in documents.scan()} == {"dGVh", "/w=="}
    assert "not a binary column" in importer.refused("a", "--base64", "id")


@pytest.mark.parametrize(("cell", "text"), [("x", "x"), ('"NA"', "NA")])
def test_the_missing_values_of_r(importer, documents, cell, text):
    write("a", f"id,page_count,digest\n1,NA,NA\n2,5,{cell}\n3,NA,NA\n")
    assert "pass --null NA" in importer.refused("a")
    importer("a", "--null", "NA")
    assert list(documents.scan()) == [Document(1, 1, None), Document(2, 5, text), Document(3, 1, None)]
    for other in ('{"id": 1}', {"id": [1]}):
        assert "are for CSV" in importer.refused(write("b", other), "--null", "NA")
