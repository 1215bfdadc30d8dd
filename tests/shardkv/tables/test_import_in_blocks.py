"""`table import` reads ordinary records column by column, with the results of reading them one at a time."""

import io
import json
import random
from dataclasses import dataclass
from datetime import datetime
from typing import Literal
from unittest import mock

import pyarrow as pa
import pytest

from shardkv import Client, InvalidArgument, Limits, Table
from shardkv.cli.data.tables.catalog import stored_table
from shardkv.importing.arrow.inputs import FramePart
from shardkv.importing.arrow.stored_rows import FIRST_ROWS
from shardkv.importing.parts import RowRules
from shardkv.importing.reader import ReadOptions
from shardkv.importing.records import CellOptions, RecordFile, RecordRules, TypedRecords

pytestmark = pytest.mark.blocking_only


@dataclass
class Reading:
    id: int
    value: float
    note: str | None = None
    kind: Literal["a", "b"] = "a"
    at: datetime | None = None


ORDINARY = {"id": 7, "value": 1.5, "note": "é", "kind": "b", "at": "2027-01-31T09:00:00Z"}
ODD = ["", "", "", '""', "0", "-0", "007", "7.0", "0.0000001", "0.000001", "1e999", "null", '"a"', "'=1", " 1", "true"]
ODD += ['"2027-01-31T09:00:00.1234567Z"', "9" * 30]


@pytest.fixture
def rules(options):
    with Client(**options, timeout=60) as db:
        db.table(Table("readings", Reading, key="id")).put(Reading(1, 1.0))
        table = stored_table(db, "readings")

    def rules(flag=""):
        flags = {name: name == flag for name in ("decimal_comma", "quoted_empty", "spreadsheet")}
        flags["quoted_empty"] = flags["quoted_empty"] or None
        return RecordRules(table.name, table.definition, CellOptions(types={}, **flags))

    return rules


@pytest.fixture
def read(rules):
    def read(text, flag=""):
        records = rules(flag).read(io.BytesIO(text.encode()), "a", ReadOptions(), {})
        found = []
        try:
            found.extend(records.batches(1000, 10**6))
        except InvalidArgument as error:
            found.append(str(error))
        return found, records.notes()

    return read


def file_of(format, changes):
    rows = [{name: json.dumps(value) for name, value in ORDINARY.items()} | change for change in changes]
    if format == "csv":
        return "".join(",".join(cells) + "\n" for cells in [ORDINARY, *map(dict.values, rows)])
    return "".join("{" + ",".join(f'"{name}":{text}' for name, text in row.items() if text) + "}\n" for row in rows)


@pytest.mark.parametrize("format", ["csv", "jsonl"])
def test_blocks_give_the_same_records_errors_and_notes(read, format):
    rng = random.Random(1)
    for change in [{name: cell} for name in ORDINARY for cell in ODD]:
        for first in ({}, {"note": ""}):
            text = file_of(format, [first, {}, change, {}])
            flag = rng.choice(["", "", "quoted_empty", "spreadsheet"]) if format == "csv" else ""
            with mock.patch.object(RecordFile, "_add_block", return_value=False):
                expected = read(text, flag)
            assert read(text, flag) == expected, text


@pytest.mark.parametrize("format", ["csv", "jsonl"])
def test_gaps_and_quotes_do_not_end_the_blocks(read, format):
    quotes = {"note": '"a ""b"",\nc"' if format == "csv" else '"a"'}
    with mock.patch.object(RecordFile, "_document", autospec=True, side_effect=RecordFile._document) as one:
        assert len(read(file_of(format, [{}, {"at": ""}, quotes, {"kind": ""}] * 25))[0][0].keys) == 100
    assert one.call_count <= 2


def test_typed_columns_give_the_same_records_errors_and_notes(rules):
    def read(columns):
        found, notes = [], []
        try:
            found.extend(
                FramePart("a", pa.table(columns)).batches(RowRules(ReadOptions(), Limits(), rules()), notes.append)
            )
        except InvalidArgument as error:
            found.append(str(error))
        return found, notes

    ordinary = {name: [value] * 12 for name, value in ORDINARY.items()}
    odd = {"id": [None, -1], "value": [None, 1e-9, float("nan")], "note": [None, ""], "kind": [None, "", "c"]}
    odd["at"] = [None, "", "2027-01-31T09:00:00.1234567Z", "2027-01-31 09:00:00+01", "x"]
    cases = [(name, value, count) for name, values in odd.items() for value in values for count in (2, 4, 12)]
    for name, value, count in cases:
        columns = ordinary | {name: ordinary[name][count:] + [value] * count}
        with mock.patch.object(TypedRecords, "_documents", return_value=[]):
            expected = read(columns)
        assert read(columns) == expected, columns
    with mock.patch.object(TypedRecords, "_document", autospec=True, side_effect=TypedRecords._document) as one:
        assert len(read(ordinary | {"note": [None] * 12})[0]) == 2
    assert one.call_count == FIRST_ROWS
