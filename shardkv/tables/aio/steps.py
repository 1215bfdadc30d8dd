"""Goes through a range of a live table in steps, and reports the progress."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Literal

from shardkv.layers.aio import AsyncRawStore
from shardkv.tables.reports import OnProgress, TableProgress


async def end_of(store: AsyncRawStore, start: bytes, stop: bytes) -> bytes:
    """Return the key after the last one that a range has now. To go further may follow a writer forever."""
    last = [key async for key in store.scan(start, stop, limit=1, reverse=True, keys_only=True)]
    return last[0] + b"\0" if last else start


async def steps_through(
    store: AsyncRawStore,
    span: tuple[bytes, bytes],
    size: int,
    phase: Literal["records", "entries"],
    progress: OnProgress | None,
    resume_at: bytes = b"",
) -> AsyncIterator[list[bytes]]:
    """Yield the keys of a range, `size` at a time. They are read outside transactions, so inserts do not conflict."""
    start = span[0]
    stop = await end_of(store, *span)
    position = min(max(start, resume_at), stop)
    done = total = 0
    if progress is not None:
        done = await store.count(start, position)
        total = done + await store.count(position, stop)
        progress(TableProgress(phase, done, total))
    while keys := [key async for key in store.scan(position, stop, limit=size, keys_only=True)]:
        yield keys
        position = keys[-1] + b"\0"
        done += len(keys)
        if progress is not None:
            progress(TableProgress(phase, done, total))
