"""The methods of `AsyncClient` that start a watch."""

from collections.abc import Iterable
from typing import cast

from shardkv.base.units import Ttl, to_timeout_s
from shardkv.client.aio.client_base import AsyncClientBase
from shardkv.client.aio.watch import AsyncWatch
from shardkv.client.core.watch import DEFAULT_KEEP_S, WatchPlan, plan_watch
from shardkv.client.core.watch_set import WatchSet
from shardkv.layers.awaitable_context import awaitable_context
from shardkv.wire.spans import Span
from shardkv.write_batch import Text


class AsyncClientWatches[Out: (bytes, str) = bytes, Value = Out, In = Text](AsyncClientBase[Out, Value, In]):
    """The part of a client for watches."""

    @awaitable_context
    async def watch(
        self,
        key: Text | None = None,
        *,
        start: Text = b"",
        stop: Text | None = None,
        prefix: Text | None = None,
        initial: bool = False,
        cursor: str | None = None,
        keys_only: bool = False,
        keep: Ttl = DEFAULT_KEEP_S,
        timeout: float | None = None,
    ) -> AsyncWatch[Out, Value]:
        """Watch `key`, the keys with `prefix`, or those in [start, stop); by default all keys.

            async with db.watch(prefix="service:") as watch:
                async for event in watch:
                    print(event.kind, event.key, event.value)

        Every write after this call returns is reported once, in the order of its key, or the watch raises
        CursorExpired. `initial`: first report each current row as a put; an event of kind "ready" follows the last.
        `cursor`: continue from the `cursor` of an earlier watch by any client; it includes `keep`. Pass the same key
        or range: a cursor of other keys raises InvalidArgument.
        `keys_only`: leave out the values. `keep`: by how many seconds the watch may fall behind, from 10 to 7 days.

        `timeout` covers only this call. After it, the watch waits for unavailable shards without a limit.
        """
        self._check_open()
        timeout_s = to_timeout_s(timeout, self._timeout_s)
        first = plan_watch(
            key,
            start,
            stop,
            prefix,
            initial=initial,
            cursor=cursor,
            keep=keep,
            keyspace=self.keyspace,
            limits=self._limits,
        )
        plan = WatchPlan(
            first, keys_only=keys_only, decode=self._decode, decode_value=self._decode_value, is_wanted=self._is_watched
        )
        watch = AsyncWatch[Out, Value](plan, self._transport)
        await watch.start(timeout_s)
        return watch

    async def _watch_set(self, spans: Iterable[Span], *, keep: Ttl, timeout: float | None) -> AsyncWatch[bytes, bytes]:
        """Watch several ranges as one. The result can only be polled and closed: see `WatchSet`."""
        self._check_open()
        timeout_s = to_timeout_s(timeout, self._timeout_s)
        plans = WatchSet(
            plan_watch(
                None,
                start,
                stop,
                None,
                initial=False,
                cursor=None,
                keep=keep,
                keyspace=self.keyspace,
                limits=self._limits,
            )
            for start, stop in spans
        )
        watch = AsyncWatch[bytes, bytes](cast(WatchPlan, plans), self._transport)
        await watch.start(timeout_s)
        return watch
