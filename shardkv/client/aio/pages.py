"""Turns pages into rows. Its blocking twin is written by hand."""

from collections.abc import AsyncIterator

from shardkv.client.core.scan import RowsOf
from shardkv.wire.messages import Page


async def rows_in[Row](pages: AsyncIterator[Page], rows_of: RowsOf[Row]) -> AsyncIterator[Row]:
    async for page in pages:
        for row in rows_of(page, iter(page.keys)):
            yield row
