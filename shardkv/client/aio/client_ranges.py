"""The methods of `AsyncClient` that scan, count and delete a range of keys."""

from collections.abc import AsyncIterator, Iterable
from typing import Any, Literal, Unpack, overload

from shardkv.client.aio.client_base import AsyncClientBase
from shardkv.client.core import requests
from shardkv.client.core.partial import PartialCount, wants_partial
from shardkv.client.core.scan import (
    AsyncScan,
    expiring_of,
    keys_of,
    pairs_of,
    plan_range,
    plan_scan,
    versioned_of,
)
from shardkv.client.core.scan_many import ManyScansPlan
from shardkv.layers.keywords import ScanKeywords
from shardkv.wire.scan_many import RangeLimits, to_ranges
from shardkv.write_batch import Text


class AsyncClientRanges[Out: (bytes, str) = bytes, Value = Out, In = Text](AsyncClientBase[Out, Value, In]):
    """The part of a client for ranges."""

    @overload
    def scan(
        self,
        start: Text = ...,
        stop: Text | None = ...,
        *,
        keys_only: Literal[False] = ...,
        with_ttl: Literal[False] = ...,
        with_version: Literal[False] = ...,
        **keywords: Unpack[ScanKeywords],
    ) -> AsyncScan[tuple[Out, Value]]: ...
    @overload
    def scan(
        self,
        start: Text = ...,
        stop: Text | None = ...,
        *,
        keys_only: Literal[True],
        with_ttl: Literal[False] = ...,
        with_version: Literal[False] = ...,
        **keywords: Unpack[ScanKeywords],
    ) -> AsyncScan[Out]: ...
    @overload
    def scan(
        self,
        start: Text = ...,
        stop: Text | None = ...,
        *,
        keys_only: Literal[False] = ...,
        with_ttl: Literal[True],
        with_version: Literal[False] = ...,
        **keywords: Unpack[ScanKeywords],
    ) -> AsyncScan[tuple[Out, Value, float]]: ...
    @overload
    def scan(
        self,
        start: Text = ...,
        stop: Text | None = ...,
        *,
        keys_only: Literal[False] = ...,
        with_ttl: Literal[False] = ...,
        with_version: Literal[True],
        **keywords: Unpack[ScanKeywords],
    ) -> AsyncScan[tuple[Out, Value, int]]: ...
    def scan(
        self,
        start: Text = b"",
        stop: Text | None = None,
        *,
        prefix: Text | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        cursor: str | None = None,
        on_shard_error: Literal["fail", "partial"] = "fail",
        with_ttl: bool = False,
        with_version: bool = False,
        timeout: float | None = None,
    ) -> AsyncScan[Any]:
        """Iterate over (key, value) of every key in [start, stop), in key order.

        `prefix`: only keys with this prefix. `limit`: at most this many keys. `reverse`: start with the highest key.
        `keys_only`: return only the keys. `with_ttl`: return (key, value, ttl), with the TTL as `ttl` returns it.
        `with_version`: return (key, value, version); see `put`.
        `cursor`: resume from the `cursor` of an earlier scan by any client, within the range of this call. If that
        scan named a range and this call names none, it raises InvalidArgument.
        `on_shard_error`: "partial" skips unavailable shards and does not wait for them; the scan's `missing` lists
        them. By default the scan fails.

        Rows are read in pages, and `timeout` applies to each page. From the second page on, the next page is fetched
        while the current one is used.
        """
        self._check_open()
        plan = plan_scan(
            start,
            stop,
            prefix=prefix,
            limit=limit,
            reverse=reverse,
            keys_only=keys_only,
            cursor=cursor,
            on_shard_error=on_shard_error,
            with_ttl=with_ttl,
            with_version=with_version,
            keyspace=self.keyspace,
            limits=self._limits,
        )
        pages = self._pages(plan, timeout)
        if with_ttl:
            return AsyncScan(plan, pages, expiring_of(self._decode, self._decode_value))
        if with_version:
            return AsyncScan(plan, pages, versioned_of(self._decode, self._decode_value))
        if keys_only:
            return AsyncScan(plan, pages, keys_of(self._decode))
        return AsyncScan(plan, pages, pairs_of(self._decode, self._decode_value))

    @overload
    async def scan_many[AnyRange: Text | tuple[Text, Text | None]](
        self,
        ranges: Iterable[AnyRange],
        *,
        limit: RangeLimits = ...,
        reverse: bool = ...,
        keys_only: Literal[False] = ...,
        timeout: float | None = ...,
    ) -> dict[AnyRange, list[tuple[Out, Value]]]: ...
    @overload
    async def scan_many[AnyRange: Text | tuple[Text, Text | None]](
        self,
        ranges: Iterable[AnyRange],
        *,
        limit: RangeLimits = ...,
        reverse: bool = ...,
        keys_only: Literal[True],
        timeout: float | None = ...,
    ) -> dict[AnyRange, list[Out]]: ...
    async def scan_many[AnyRange: Text | tuple[Text, Text | None]](
        self,
        ranges: Iterable[AnyRange],
        *,
        limit: RangeLimits = None,
        reverse: bool = False,
        keys_only: bool = False,
        timeout: float | None = None,
    ) -> dict[AnyRange, list[Any]]:
        """Scan many ranges at once, and return a dict with the list of (key, value) of each:

            latest = await db.scan_many(["device:7:", "device:8:"], limit=1, reverse=True)

        Each of `ranges` is a prefix, or a tuple (start, stop). They may overlap. `limit`: at most this many rows of
        each range, or a list with a limit for each; by default all rows. `reverse`, `keys_only`: as for `scan`.

        Each range has the guarantees of a `scan`, and needs the same rights. Together they do not show one moment.

        Each node gets one request for up to 1,024 ranges and about 1 MiB of rows. More take further requests, as does
        a range with over 1,000 rows, or one that continues in the next shard of a range keyspace. `timeout` applies to
        each request.
        """
        self._check_open()
        plan = ManyScansPlan(to_ranges(ranges, limit, self._limits), reverse=reverse, keys_only=keys_only)
        for calls in plan.rounds():
            await self._run(calls, timeout)
        return plan.result(self._decode, self._decode_value)

    def get_range(
        self,
        start: Text,
        last: Text,
        *,
        limit: int | None = None,
        reverse: bool = False,
        timeout: float | None = None,
    ) -> AsyncScan[tuple[Out, Value]]:
        """Iterate over (key, value) of every key from `start` to `last`, both included, in key order."""
        self._check_open()
        plan = plan_range(
            start, last, limit=limit, reverse=reverse, keys_only=False, keyspace=self.keyspace, limits=self._limits
        )
        return AsyncScan(plan, self._pages(plan, timeout), pairs_of(self._decode, self._decode_value))

    @overload
    async def count(
        self,
        start: Text = ...,
        stop: Text | None = ...,
        *,
        prefix: Text | None = ...,
        on_shard_error: Literal["fail"] = ...,
        timeout: float | None = ...,
    ) -> int: ...
    @overload
    async def count(
        self,
        start: Text = ...,
        stop: Text | None = ...,
        *,
        prefix: Text | None = ...,
        on_shard_error: Literal["partial"],
        timeout: float | None = ...,
    ) -> PartialCount: ...
    async def count(
        self,
        start: Text = b"",
        stop: Text | None = None,
        *,
        prefix: Text | None = None,
        on_shard_error: Literal["fail", "partial"] = "fail",
        timeout: float | None = None,
    ) -> int | PartialCount:
        """Return the number of keys in [start, stop). The nodes count; no keys are transferred.

        `prefix`: only keys with this prefix. A key that is written or deleted during the call may or may not be
        counted. `on_shard_error`: "partial" skips unavailable shards; the `missing` attribute of the result lists them.
        By default the call fails.
        """
        partial = wants_partial(on_shard_error)
        calls = requests.count(start, stop, prefix, self._limits, partial=partial)
        await self._run(calls, timeout)
        return requests.counted(calls, partial=partial)

    async def delete_range(
        self,
        start: Text = b"",
        stop: Text | None = None,
        *,
        prefix: Text | None = None,
        limit: int | None = None,
        all: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Delete the keys in [start, stop) and return how many existed. Not atomic.

        `prefix`: only keys with this prefix. `limit`: delete at most this many keys: the first ones in a range
        keyspace, any in a hash keyspace. `all`: allow a range without `start` or `stop`, and an empty prefix, which
        otherwise raise InvalidRange: `delete_range(all=True)` deletes every key, `delete_range("m", all=True)` every
        key from "m" on.

        The nodes delete in steps of about 1,000 keys per shard; a key that is written during the call may or may not be
        deleted. If the call fails, the error's `detail["deleted"]` is the number of keys deleted so far; call it again
        to continue. A step whose answer is lost is retried, and the keys it had already deleted are not counted; with a
        `limit` it is not retried, and the call raises OutcomeUnknown.
        """
        calls = requests.delete_range(start, stop, prefix, limit, self._limits, open_wanted=all)
        await self._run(calls, timeout)
        return sum(call.deleted for call in calls)

    async def _clear(self, prefix: Text, timeout: float | None) -> None:
        """Run `delete_range` without a count, so that large shards can drop their keys by whole files."""
        calls = requests.delete_range(b"", None, prefix, None, self._limits, open_wanted=False)
        for call in calls:
            call.may_drop = True
        await self._run(calls, timeout)

    async def _delete_range_in_steps(
        self,
        start: Text,
        stop: Text | None,
        *,
        prefix: Text | None,
        limit: int | None,
        all: bool,
        step_keys: int | None,
    ) -> AsyncIterator[int]:
        """Run `delete_range`, and yield the number of keys that each step has deleted.

        Each step has the client's timeout to itself, and deletes at most `step_keys` keys.
        """
        for call in requests.delete_range(start, stop, prefix, limit, self._limits, open_wanted=all):
            while not call.is_complete:
                before = call.deleted
                call.run_one_step(step_keys)
                await self._run([call], None)
                yield call.deleted - before
