"""`table export` writes the same CSV wherever the pages of its scan end."""

import io
from itertools import batched

import pytest

from shardkv.cli.data.tables.saving import write_csv
from shardkv.tables.history import TypeHistory

RECORDS = [
    b"{}",
    b'{"b":-1.50}',
    b'{"a":"-1","b":null}',
    b'{"b":"null", "=c":[1,\n2]}',
    b'{"a":"\\"\\n","b":"\'=","=c":1}',
]
CSV = 'b,a,\'=c\r\n,,\r\n-1.50,,\r\n,\'-1,\r\nnull,,"[1,2]"\r\n\'\'=,"""\n",1\r\n'


@pytest.mark.parametrize("size", [1, 2, 5])
def test_columns_that_appear_late_are_empty_in_earlier_rows(size):
    out = io.BytesIO()
    assert write_csv(map(list, batched(RECORDS, size, strict=False)), out, TypeHistory(), ",", spreadsheet=True) == 4
    assert out.getvalue().decode() == CSV
