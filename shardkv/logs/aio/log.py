"""`AsyncLog`: appends to one log, reads it, trims it, and drops it."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from shardkv.base.units import Ttl, to_wait_s
from shardkv.errors import CursorExpired, DiskFull, EntriesTrimmed, InvalidArgument, KeyspaceFull, ShardKVError
from shardkv.layers.aio import AsyncRawTransaction
from shardkv.logs.aio.generations import after_refusal, last_seen
from shardkv.logs.aio.protocols import AsyncLogClient
from shardkv.logs.entries import LogEntries, LogEntry
from shardkv.logs.format import ORIGIN, LogKeys, to_position
from shardkv.public import public
from shardkv.wire.checks import check_limit
from shardkv.wire.spans import next_prefix
from shardkv.write_batch import Text

WATCH_KEEP_S = 10
"""The least that a watch accepts. A reader needs no history, since it takes its entries from scans."""
FULL_DISK_HINT = (
    "A trim stores a mark before it deletes. First delete other keys, free space on the disk, or lower "
    "disk_reserve_bytes, and then repeat it."
)


@public("shardkv")
class AsyncLog[Logged = Any, In = Text]:
    """A named sequence of values in the order of their commits: see `AsyncClient.log`. Callers may share it.

    A position is a string of 28 hex digits. Positions sort like their entries, have gaps, and belong to one log.
    Values use the client's codec. `timeout` applies to each request of a call.

    All keys of a log start with `log.1:{NAME}:`. On a cluster with users, `append`, `trim` and `drop` need the
    rights `read` and `write` for that prefix.
    """

    def __init__(self, client: Any, name: str, decode_value: Callable[[bytes], Logged]) -> None:
        self.name = name
        self._client = client
        self._db: AsyncLogClient = client._raw
        self._decode_value = decode_value
        self._keys = LogKeys(name)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    async def append(self, value: In, *, timeout: float | None = None) -> str:
        """Store `value` at the end of the log, and return its position.

        After OutcomeUnknown, it was appended once or not at all.
        """
        keys, context = self._keys, self._db._layers
        generation = last_seen(context, keys)
        while True:
            prefix, conditions = keys.prefix_of(generation), keys.conditions_of(generation)
            try:
                return keys.position_in(await self._client._append(prefix, value, None, conditions, timeout))
            except ShardKVError as error:
                if (other := await after_refusal(self._db, keys, generation, error, timeout)) is None:
                    raise
                generation = other

    async def read(
        self,
        *,
        after: str | bytes | None = None,
        limit: int | None = None,
        wait: Ttl | None = 0,
        timeout: float | None = None,
    ) -> LogEntries[Logged]:
        """Return the next entries, oldest first. No entry is later appended between or before them.

        Pass the `position` of the result to the next read, also if it is empty. Then no entry is skipped silently.

        `after`: start after this position. Default: with the oldest entry that remains.
        `limit`: return at most this many entries. Default: all.
        `wait`: if there is no entry, wait this many seconds for one, and then return an empty list. None: no limit.

        Raises EntriesTrimmed if entries after `after` were trimmed, or if the log no longer has that position, as after
        `drop`. If an entry cannot be decoded, the error's `detail` has its `position`, and the number of `readable`
        entries before it.
        """
        position = None if after is None else to_position(after, "after")
        limit = check_limit(limit)
        until = asyncio.get_running_loop().time() + (wait_s := to_wait_s(wait))
        entries = await self._scan(position, limit, timeout)
        if entries or not wait_s or limit == 0:
            return entries
        while True:
            with suppress(CursorExpired):
                return await self._wait(position, limit, until, timeout)

    async def last(self, *, timeout: float | None = None) -> str:
        """Return the position at the end of the log, even if that is empty. A read after it gets only new entries."""
        keys = self._keys
        scan = self._db.scan(keys.entries, keys.entries_stop, reverse=True, limit=1, keys_only=True, timeout=timeout)
        return max([keys.position_in(key) async for key in scan], default=ORIGIN)

    async def trim(self, position: str | bytes, *, timeout: float | None = None) -> None:
        """Delete the entries up to and including `position`. If it fails, call it again.

        A reader that has not read them all then gets EntriesTrimmed.
        """
        keys = self._keys
        stop = keys.after(to_position(position, "position"))
        # The mark is always at an entry. One beyond the end would hide the entries that are appended later.
        scan = self._db.scan(keys.entries, stop, reverse=True, limit=2, keys_only=True, timeout=timeout)
        if not (last := [key async for key in scan]):
            return
        try:
            mark = await self._db.transact(self._raise_mark, keys.position_in(last[0]), last[1:], timeout=timeout)
        except DiskFull as error:
            error.hint = FULL_DISK_HINT
            raise
        except KeyspaceFull as error:
            if len(last) == 1:
                error.hint = f"A trim stores a mark, which needs room. Trim at least two entries at once. {error.hint}"
            raise
        if mark is not None:
            await self._db.delete_range(keys.entries, keys.entry(mark), timeout=timeout)

    async def drop(self, *, timeout: float | None = None) -> None:
        """Delete the log with all its keys. If it fails, call it again.

        A reader that has the position of one of its entries then gets EntriesTrimmed. Stop its writers first: an
        entry that is appended in the meantime stays, and so does the log.

        Raises InvalidArgument while a shard of the log has a loss that is neither restored nor forgotten.
        """
        if await self._db._has_loss(self._keys.root, next_prefix(self._keys.root) or b""):
            raise InvalidArgument(
                f"Cannot drop the log {self.name!r}: its shard has lost data that a restore may put back.",
                hint="First restore or forget that loss. `shardkv cluster status` shows how.",
            )
        last = await self.last(timeout=timeout)
        if not await self._db.transact(self._delete_rest, last, timeout=timeout):
            await self.trim(last, timeout=timeout)
            await self._db.transact(self._delete_rest, last, timeout=timeout)

    async def _delete_rest(self, tx: AsyncRawTransaction, last: str) -> bool:
        """Delete all keys, unless there is another entry than `last`. Returns whether it has."""
        keys = self._keys
        entries = [key async for key in tx.scan(prefix=keys.entries, limit=2, keys_only=True)]
        if any(key != keys.entry(last) for key in entries):
            return False
        generations = [key async for key in tx.scan(prefix=keys.generations, keys_only=True)]
        tx.delete(*entries, *generations, keys.trimmed)
        return True

    async def _raise_mark(self, tx: AsyncRawTransaction, position: str, older: list[bytes]) -> str | None:
        """Mark the entries up to this one as trimmed, and return the mark, which never goes back. None: it is dropped.

        `older`: keys of earlier entries. A transaction that deletes one may write to a keyspace that is full.
        """
        mark = await tx.get(self._keys.trimmed)
        if mark is not None and mark.decode() >= position:
            return mark.decode()
        if await tx.ttl(self._keys.entry(position)) is None:
            return None
        tx.put_many({self._keys.trimmed: position, self._keys.entry(position): b""})
        tx.delete_many(older)
        return position

    async def _scan(self, after: str | None, limit: int | None, timeout: float | None) -> LogEntries[Logged]:
        """A trim stores its mark before it deletes. So a mark that is read after the scan covers all that it missed.

        A drop also deletes the mark. It shows in the *anchor*, the oldest entry on which the result relies.
        """
        keys = self._keys
        start = after or _mark_in(await self._db.get(keys.trimmed, timeout=timeout))
        while True:
            scan = self._db.scan(keys.after(start), keys.entries_stop, limit=limit, timeout=timeout)
            rows = [(keys.position_in(key), value) async for key, value in scan]
            anchor = rows[0][0] if rows and start == ORIGIN else start
            found = await self._db.get_many([keys.trimmed, keys.entry(anchor)], timeout=timeout)
            mark = _mark_in(found[keys.trimmed])
            is_dropped = mark < anchor and found[keys.entry(anchor)] is None
            if mark > start or is_dropped:
                if after is not None:
                    raise self._trimmed(after, mark)
                rows, start = [row for row in rows if row[0] > mark], mark
                if is_dropped or not rows:
                    continue
            return LogEntries(self._decoded(rows), position=rows[-1][0] if rows else start)

    def _decoded(self, rows: list[tuple[str, bytes]]) -> list[LogEntry[Logged]]:
        entries: list[LogEntry[Logged]] = []
        try:
            for position, value in rows:
                entries.append(LogEntry(position, self._decode_value(value)))
        except ShardKVError as error:
            error.detail |= {"log": self.name, "position": position, "readable": len(entries)}
            before = f"read the entries before it with limit={len(entries)}, and then " if entries else ""
            error.hint = f"{error.hint} To skip this entry, {before}continue with after={position!r}.".lstrip()
            raise
        return entries

    async def _wait(
        self, after: str | None, limit: int | None, until: float, timeout: float | None
    ) -> LogEntries[Logged]:
        """Scan after each change. The watch has no order across shards, so it only wakes the reader."""
        watch = await self._db.watch(prefix=self._keys.entries, keys_only=True, keep=WATCH_KEEP_S, timeout=timeout)
        async with watch:
            while not (entries := await self._scan(after, limit, timeout)):
                if (left_s := until - asyncio.get_running_loop().time()) <= 0:
                    break
                await watch.poll(left_s)
        return entries

    def _trimmed(self, after: str, mark: str) -> EntriesTrimmed:
        advice = " Trim only what every reader has read." if mark > after else ""
        return EntriesTrimmed(
            f"The log {self.name!r} was trimmed up to {mark}, so entries after {after} are missing."
            if mark > after
            else f"The log {self.name!r} does not have the position {after}. It was dropped, or has lost entries.",
            detail={"log": self.name, "trimmed": mark},
            hint=f"Read with after={mark!r} to continue with the oldest entry.{advice}",
        )


def _mark_in(value: bytes | None) -> str:
    return ORIGIN if value is None else value.decode()
