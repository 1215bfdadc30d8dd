"""`table export` writes the same CSV wherever the pages of its scan end."""

import csv
import io
import json
from itertools import batched

import pytest

from shardkv.cli.data.tables.saving import CsvWriter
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
