"""Turns pages into rows, with no Python code for each row. Its asyncio twin has the same names."""

from collections.abc import Iterator
from itertools import chain

from shardkv.client.core.scan import RowsOf
from shardkv.wire.messages import Page


def rows_in[Row](pages: Iterator[Page], rows_of: RowsOf[Row]) -> Iterator[Row]:
    return chain.from_iterable(rows_of(page, iter(page.keys)) for page in pages)
