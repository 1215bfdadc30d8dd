"""Rows past a limit of `import` are refused before they are built."""

import io
import tracemalloc

import pytest

from shardkv.importing.lines import BadRow
from shardkv.importing.reader import ImportReader, ReadOptions

pytestmark = pytest.mark.long

LISTS = b"[%b[]]" % (b"[]," * 1_500_000)


@pytest.mark.parametrize(
    ("name", "key", "data", "reason"),
    [
        (
            "a.jsonl",
            None,
            b'{"key":"a",%b"value":1}' % (b'"":1,' * 900_000),
            "line 1: it has more than 500,000 columns",
        ),
        ("a.json", "id", b'[{"id":1,%b"x":1}]' % (b'"":1,' * 900_000), "line 1: it has more than 500,000 columns"),
        ("a.jsonl", None, b'{"key":"a","value":"b","x":%b}' % LISTS, 'line 1: besides key and value, it has "x"'),
        (
            "a.jsonl",
            None,
            b'{"key":"a","value":%b,"value":1}' % LISTS,
            "line 1: it contains the name of a column twice",
        ),
        ("a.jsonl", None, b'{"key":%b,"value":1}' % LISTS, "neither a string nor a number"),
        ("a.csv", "id", b"id,x\n1,%b\n" % (b"\1" * 4_000_000), "line 2: its value has 24,000,017 bytes"),
    ],
    ids=lambda value: str(value and value[:20])[:20],
)
def test_a_row_past_a_limit_takes_little_memory(name, key, data, reason):
    tracemalloc.start()
    try:
        with pytest.raises(BadRow, match=reason):
            list(ImportReader(io.BytesIO(data), name, ReadOptions(key=key)))
        assert tracemalloc.get_traced_memory()[1] < 15 * len(data)
    finally:
        tracemalloc.stop()
