"""`AsyncLog`: appends to one log, reads it, and trims it."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from shardkv.base.units import Ttl, to_wait_s
from shardkv.errors import CursorExpired, DiskFull, EntriesTrimmed, KeyspaceFull, ShardKVError
from shardkv.layers.aio import AsyncRawTransaction
from shardkv.logs.aio.generations import after_refusal, last_seen
from shardkv.logs.aio.protocols import AsyncLogClient
from shardkv.logs.entries import LogEntry
from shardkv.logs.format import LogKeys, to_position
from shardkv.wire.checks import check_limit
from shardkv.write_batch import Text

WATCH_KEEP_S = 10
"""The least that a watch accepts. A reader needs no history, since it takes its entries from scans."""
FULL_DISK_HINT = (
    "A trim stores a mark before it deletes. First delete other keys, free space on the disk, or lower "
    "disk_reserve_bytes, and then repeat it."
)


class AsyncLog[Logged = Any, In = Text]:
    """A named sequence of values in the order of their commits: see `AsyncClient.log`. Callers may share it.

    A position is a string of 28 hex digits. Positions sort like their entries, have gaps, and belong to one log.
    Values use the client's codec. `timeout` applies to each request of a call.

    All keys of a log start with `log.1:{NAME}:`. On a cluster with users, `append` and `trim` need the rights `read`
    and `write` for that prefix.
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
    ) -> list[LogEntry[Logged]]:
        """Return the next entries, oldest first. No entry is later appended between or before them.

        `after`: start after this position. Default: with the oldest entry that remains.
        `limit`: return at most this many entries. Default: all.
        `wait`: if there is no entry, wait this many seconds for one, and then return an empty list. None: no limit.

        Raises EntriesTrimmed if entries after `after` were trimmed. If an entry cannot be decoded, the error's `detail`
        has its `position`, and the number of `readable` entries before it.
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
        await self._db.delete_range(keys.entries, keys.entry(mark), timeout=timeout)

    async def _raise_mark(self, tx: AsyncRawTransaction, position: str, older: list[bytes]) -> str:
        """Mark the entries up to this one as trimmed, and return the mark, which never goes back.

        `older`: keys of earlier entries. A transaction that deletes one may write to a keyspace that is full.
        """
        mark = await tx.get(self._keys.trimmed)
        if mark is not None and mark.decode() >= position:
            return mark.decode()
        tx.put_many({self._keys.trimmed: position, self._keys.entry(position): b""})
        tx.delete_many(older)
        return position

    async def _mark(self, timeout: float | None) -> str | None:
        mark = await self._db.get(self._keys.trimmed, timeout=timeout)
        return None if mark is None else mark.decode()

    async def _scan(self, after: str | None, limit: int | None, timeout: float | None) -> list[LogEntry[Logged]]:
        """A trim stores its mark before it deletes. So a mark that is read after the scan covers all that it missed."""
        keys = self._keys
        start = await self._mark(timeout) if after is None else after
        while True:
            scan = self._db.scan(keys.after(start), keys.entries_stop, limit=limit, timeout=timeout)
            rows = [(keys.position_in(key), value) async for key, value in scan]
            mark = await self._mark(timeout)
            if mark is not None and (start is None or mark > start):
                if after is not None:
                    raise self._trimmed(after, mark)
                rows, start = [row for row in rows if row[0] > mark], mark
                if not rows:
                    continue
            return self._decoded(rows)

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
    ) -> list[LogEntry[Logged]]:
        """Scan after each change. The watch has no order across shards, so it only wakes the reader."""
        watch = await self._db.watch(prefix=self._keys.entries, keys_only=True, keep=WATCH_KEEP_S, timeout=timeout)
        async with watch:
            while not (entries := await self._scan(after, limit, timeout)):
                if (left_s := until - asyncio.get_running_loop().time()) <= 0:
                    break
                await watch.poll(left_s)
        return entries

    def _trimmed(self, after: str, mark: str) -> EntriesTrimmed:
        return EntriesTrimmed(
            f"The log {self.name!r} was trimmed up to {mark}, so entries after {after} are missing.",
            detail={"log": self.name, "trimmed": mark},
            hint="Read with after=None to continue with the oldest entry. Trim only what every reader has read.",
        )
