"""`table import` reads ordinary records column by column, with the results of reading them one at a time."""

import io
import json
import random
from dataclasses import dataclass
from datetime import datetime
from typing import Literal
from unittest import mock

import pytest

from shardkv import Client, InvalidArgument, Table
from shardkv.cli.data.tables.catalog import stored_table
from shardkv.importing.reader import ReadOptions
from shardkv.importing.records import CellOptions, RecordFile, RecordRules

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
def read(options):
    with Client(**options, timeout=60) as db:
        db.table(Table("readings", Reading, key="id")).put(Reading(1, 1.0))
        table = stored_table(db, "readings")

    def read(text, flag=""):
        flags = {name: name == flag for name in ("decimal_comma", "quoted_empty", "spreadsheet")}
        cells = CellOptions(types={}, **flags)
        records = RecordRules(table.name, table.definition, cells).read(
            io.BytesIO(text.encode()), "a", ReadOptions(), {}
        )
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
    with mock.patch.object(RecordFile, "_document", autospec=True, side_effect=RecordFile._document) as one:
        assert len(read(file_of(format, [{}] * 100))[0][0].keys) == 100
    assert one.call_count == 1
