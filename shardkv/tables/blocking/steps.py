"""Generated from tables/aio/steps.py by `python -m tests.make_client`: change that file."""

from collections.abc import Callable, Iterator
from typing import Any, Literal

from shardkv.errors import BatchTooLarge
from shardkv.layers.blocking import RawStore, RawTransaction
from shardkv.tables.reports import OnProgress, TableProgress
from shardkv.tables.schema import TableSchema
from shardkv.wire.checks import next_prefix

STEP_KEYS = 200
"""Keys that one transaction checks. Writers of these keys wait for it after a conflict."""


def end_of(store: RawStore, start: bytes, stop: bytes) -> bytes:
    """Return the key after the last one that a range has now. To go further may follow a writer forever."""
    last = list(store.scan(start, stop, limit=1, reverse=True, keys_only=True))
    return last[0] + b"\0" if last else start


def record_steps(
    store: RawStore,
    table: TableSchema[Any],
    progress: OnProgress | None,
    resume_at: bytes = b"",
    span: tuple[bytes, bytes] | None = None,
) -> Iterator[list[bytes]]:
    """Yield the keys of a table's records in steps, without those of other programs. `span`: only of this range."""
    for keys in range_steps(store, span or table.keys.records, "records", progress, resume_at):
        if own := table.records_among(keys):
            yield own


def entry_steps(
    store: RawStore, table: TableSchema[Any], progress: OnProgress | None, index: str | None = None
) -> Iterator[list[bytes]]:
    """Yield the keys of an index in steps; by default, all keys of the table that are not records."""
    prefix = table.keys.entries[0] if index is None else table.keys.index_prefix(index)
    return range_steps(store, (prefix, next_prefix(prefix) or b""), "entries", progress)


def range_steps(
    store: RawStore,
    span: tuple[bytes, bytes],
    phase: Literal["records", "entries"],
    progress: OnProgress | None,
    resume_at: bytes = b"",
    *,
    size: int | None = None,
    value_prefix: bytes = b"",
) -> Iterator[list[bytes]]:
    """Yield the keys of a range in steps. They are read outside transactions, so inserts do not conflict.

    `size`: of a step; by default STEP_KEYS. `value_prefix`: yield only the keys whose values start with this.
    """
    start = span[0]
    stop = end_of(store, *span)
    position = min(max(start, resume_at), stop)
    done = total = 0
    if progress is not None:
        done = store.count(start, position)
        total = done + store.count(position, stop)
        progress(TableProgress(phase, done, total))
    while True:
        if value_prefix:
            rows = list(store.scan(position, stop, limit=size or STEP_KEYS))
            keys, wanted = [key for key, _ in rows], [key for key, value in rows if value.startswith(value_prefix)]
        else:
            keys = wanted = list(store.scan(position, stop, limit=size or STEP_KEYS, keys_only=True))
        if not keys:
            return
        if wanted:
            yield wanted
        position = keys[-1] + b"\0"
        done += len(keys)
        if progress is not None:
            progress(TableProgress(phase, done, total))


def transact_in_parts[Result](
    store: RawStore, step: Callable[[RawTransaction, list[bytes]], Result], keys: list[bytes]
) -> list[Result]:
    """Run a step for some records, or for parts of them if they have too many entries for one transaction."""
    try:
        return [store.transact(step, keys)]
    except BatchTooLarge as error:
        if len(keys) == 1:
            raise BatchTooLarge(
                f"The record {keys[0].decode(errors='replace')!r:.200} has too many index entries. {error.message}",
                detail={"key": keys[0]},
                hint="Call drop_index for the index of its list. Then shorten the list, or delete the record.",
            ) from None
    half = len(keys) // 2
    return transact_in_parts(store, step, keys[:half]) + transact_in_parts(store, step, keys[half:])
