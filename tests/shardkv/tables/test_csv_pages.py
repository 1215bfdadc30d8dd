"""`table export` writes the same CSV wherever the pages of its scan end."""

import csv
import io
import json
import random
from itertools import batched
from unittest.mock import Mock

import pytest
from msgspec import Raw
from msgspec.json import encode

from shardkv.cli.data.tables.saving import CsvWriter
from shardkv.importing import cells
from shardkv.importing.blocks import decode_columns
from shardkv.importing.descriptions import RecordPage
from shardkv.tables.history import TypeHistory

RECORDS = [
    b"{}",
    b'{"b":-1.50}',
    b'{"a":"-1","b":null}',
    b'{"b":"null", "=c":[1,2]}',
    b'{"a":"\\"\\n","b":"\'=","=c":1}',
]
CSV = 'b,a,\'=c\r\n,,\r\n-1.50,,\r\n,\'-1,\r\nnull,,"[1,2]"\r\n\'\'=,"""\n",1\r\n'
EXACT = [
    '{"b":null,"a":null,"=c":null}',
    '{"a":null,"=c":null}',
    '{"=c":null}',
    '{"b":"null","a":null}',
    '{"b":"\'="}',
]


def written(size, *, exact):
    pages = [
        RecordPage([*some], [*map(decode_columns, some)], [0] * len(some))
        for some in batched(RECORDS, size, strict=False)
    ]
    writer, out = CsvWriter(TypeHistory(), ",", spreadsheet=True, exact=exact), io.BytesIO()
    writer.write(pages, out)
    return writer, out.getvalue().decode()


@pytest.mark.parametrize("size", [1, 2, 5])
def test_columns_that_appear_late_are_empty_in_earlier_rows(size):
    writer, text = written(size, exact=False)
    assert (writer.ambiguous, text) == (4, CSV)


@pytest.mark.parametrize("size", [1, 2])
def test_a_file_has_the_missing_fields_and_the_strings_among_numbers(size):
    writer, text = written(size, exact=True)
    assert writer.texts == ("a",)
    assert [json.loads(row["_exact"]) for row in csv.DictReader(io.StringIO(text))] == [*map(json.loads, EXACT)]


@pytest.mark.parametrize("delimiter", ",\t")
@pytest.mark.parametrize("kind", ["", "text", "decimal", "json"])
def test_a_column_has_the_cells_and_marks_that_each_value_has_alone(kind, delimiter):
    pick = random.Random(1)
    parts = ["", "-", "1", "=", " ", "'", "'_", ",", ";", "\t", "\n", '"', "\0", "\uff1d", "\u2003", "null", "é"]
    others = [b"null", b"-1", b"-1.5e-3", b"-1e1000", b"true", b"[1,-2]", b'{"a":";-"}', b'[""]', b"[null]"]
    for _ in range(300):
        values = [encode("".join(pick.choices(parts, k=pick.randrange(4)))) for _ in range(pick.randrange(4))]
        values += pick.choices(others, k=pick.randrange(not values, 3))
        pick.shuffle(values)
        are_strings = [value.startswith(b'"') and kind != "json" for value in values]
        plain = [
            json.loads(value) if is_string else "" if value == b"null" else value.decode()
            for value, is_string in zip(values, are_strings, strict=True)
        ]
        column = cells.CellColumn([*map(Raw, values)], kind)
        assert column.marked(delimiter) == [
            cells.marked(cell, delimiter, is_text=is_string and kind != "decimal")
            for cell, is_string in zip(plain, are_strings, strict=True)
        ]
        assert column.cells == plain
        assert column.empty_strings() == [at for at, value in enumerate(values) if value == b'""']


def test_only_the_cells_that_need_a_mark_are_handled_one_by_one(monkeypatch):
    monkeypatch.setattr(cells, "marked", marked := Mock(wraps=cells.marked))
    records = [encode({"number": -n, "text": "=1" if n == 7 else "it's;\nplain"}) for n in range(100)]
    page = RecordPage(records, [*map(decode_columns, records)], [0] * len(records))
    CsvWriter(TypeHistory(), ",", spreadsheet=True, exact=True).write([page], io.BytesIO())
    assert [call.args[0] for call in marked.call_args_list] == ["=1"]
