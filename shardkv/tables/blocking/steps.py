"""Generated from tables/aio/steps.py by `python -m tests.make_client`: change that file."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal

from shardkv.layers.blocking import RawStore
from shardkv.tables.reports import OnProgress, TableProgress


def end_of(store: RawStore, start: bytes, stop: bytes) -> bytes:
    """Return the key after the last one that a range has now. To go further may follow a writer forever."""
    last = list(store.scan(start, stop, limit=1, reverse=True, keys_only=True))
    return last[0] + b"\0" if last else start


def steps_through(
    store: RawStore,
    span: tuple[bytes, bytes],
    size: int,
    phase: Literal["records", "entries"],
    progress: OnProgress | None,
    resume_at: bytes = b"",
) -> Iterator[list[bytes]]:
    """Yield the keys of a range, `size` at a time. They are read outside transactions, so inserts do not conflict."""
    start = span[0]
    stop = end_of(store, *span)
    position = min(max(start, resume_at), stop)
    done = total = 0
    if progress is not None:
        done = store.count(start, position)
        total = done + store.count(position, stop)
        progress(TableProgress(phase, done, total))
    while keys := list(store.scan(position, stop, limit=size, keys_only=True)):
        yield keys
        position = keys[-1] + b"\0"
        done += len(keys)
        if progress is not None:
            progress(TableProgress(phase, done, total))
