"""The methods of `AsyncClient` that return tables, queues, logs and topics."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, cast

from shardkv.base.units import Ttl
from shardkv.client.aio.client_base import AsyncClientBase
from shardkv.client.core import requests
from shardkv.client.core.arguments import as_given
from shardkv.client.core.calls import ClientCall
from shardkv.client.core.scan import (
    plan_follow,
)
from shardkv.layers.aio import AsyncRawClient
from shardkv.layers.awaitable_context import awaitable_context
from shardkv.layers.views import LayerView, copy_with
from shardkv.topics.format import SUBSCRIPTION_KEEP_S
from shardkv.topology.scatter import parse_routes_reply
from shardkv.value_codec import Codec, CodecName, to_codec
from shardkv.wire.messages import Follow, Op, Page, RoutesReply, RoutesRequest
from shardkv.wire.moves import Moved, RowMove
from shardkv.write_batch import Text
lazy from shardkv.client.aio.table_client import AsyncTableClient
lazy from shardkv.logs.aio.log import AsyncLog
lazy from shardkv.queues.aio.queue import AsyncQueue
lazy from shardkv.queues.aio.store import names_of_queues
lazy from shardkv.tables.table import Table
lazy from shardkv.topics.aio.subscription import AsyncTopicSubscription, open_subscription
lazy from shardkv.topics.aio.topic import AsyncTopic
lazy from shardkv.topics.selection import TopicSelection


class AsyncClientLayers[Out: (bytes, str) = bytes, Value = Out, In = Text](AsyncClientBase[Out, Value, In]):
    """The part of a client for layers."""

    def table[Record](self, table: Table[Record]) -> AsyncTableClient[Record]:
        """Return the records of a table in this keyspace. It makes no request, and ignores the client's codec."""
        return AsyncTableClient(table, self._raw)

    def queue[Payload = Any](
        self,
        name: str,
        *,
        max_attempts: int | None = 5,
        backoff: Ttl = 1,
        backoff_max: Ttl = 3600,
        max_interruptions: int | None = None,
        codec: CodecName | Codec[Payload] | None = None,
    ) -> AsyncQueue[Payload]:
        """Return the queue of jobs with this name, which needs no setup.

        A job that fails in a worker of this object is retried after `backoff` seconds, which double each time up to
        `backoff_max`. After `max_attempts`, it becomes a dead letter; None: never. A job that is cancelled, or
        whose worker dies of another job, uses no attempt for up to `max_interruptions` times. Default: 10, but 0 if
        `max_attempts` is 1, so that the job runs at most once. `codec`: converts the
        payloads. By default they are bytes, strings or JSON values, whatever the client's codec.
        """
        return AsyncQueue(
            self._raw,
            name,
            max_attempts=max_attempts,
            backoff=backoff,
            backoff_max=backoff_max,
            max_interruptions=max_interruptions,
            codec=codec,
        )

    async def queue_names(self) -> list[str]:
        """Return the names of the queues that have jobs or dead letters."""
        return await names_of_queues(self._raw)

    def log(self, name: str) -> AsyncLog[Value, In]:
        """Return the log with this name, which can be any string and needs no setup. It makes no request."""
        return AsyncLog(self, name, self._decode_value)

    def topic[Published = Any](
        self, name: str, *, codec: CodecName | Codec[Published] | None = None
    ) -> AsyncTopic[Published]:
        """Return the topic with this name, which needs no setup.

        `codec`: converts the payloads. By default they are bytes, strings or JSON values, whatever the client's codec.
        """
        return AsyncTopic(self._raw, name, codec=codec, value_bytes_max=self._limits.value_bytes_max)

    @awaitable_context
    async def subscribe[Published = Any](
        self,
        *names: str,
        prefix: str | Iterable[str] | None = None,
        pattern: str | Iterable[str] | None = None,
        codec: CodecName | Codec[Published] | None = None,
        keep: Ttl = SUBSCRIPTION_KEEP_S,
        timeout: float | None = None,
    ) -> AsyncTopicSubscription[Published]:
        """Receive the messages of the topics that have one of these names, prefixes or patterns:

            async with db.subscribe("news", pattern="order.*") as subscription:
                async for message in subscription:
                    print(message.topic, message.payload)

        Each message that is published after this call returns arrives once, in the order of its topic, or a read raises
        MessagesMissed. `pattern`: with `*`, `?` and `[a-z]`, as in Redis. `codec`: as in `topic`. `keep`: by how many
        seconds the subscription may fall behind, from 10 to 7 days. `timeout` covers only this call.
        """
        selection = TopicSelection(names, prefix, pattern)
        return await open_subscription(self._raw, selection, to_codec(codec), keep=keep, timeout=timeout)

    # What the layers call

    @property
    def _raw(self) -> AsyncRawClient:
        """This client, with bytes as keys and values."""
        is_raw = self._decode_value is as_given
        raw = self if is_raw else LayerView(self, _codec=None, _decode=as_given, _decode_value=as_given)
        return cast(AsyncRawClient, raw)

    def _watching(
        self, is_wanted: Callable[[bytes], object], key: Callable[[bytes], Any], value: Callable[[bytes], Any]
    ) -> AsyncRawClient:
        """Return this client for one `watch`, which reports only wanted keys, with these conversions."""
        return cast(AsyncRawClient, copy_with(self, _is_watched=is_wanted, _decode=key, _decode_value=value))

    async def _move(self, key: bytes, rows: RowMove, ttl_s: float | None, deletes: Mapping[bytes, int | None]) -> Moved:
        call = requests.move(key, rows, ttl_s, deletes)
        await self._run_one(call, None)
        return Moved.decode(requests.popped(call) or b"")

    async def _has_loss(self, start: bytes, stop: bytes) -> bool:
        call = ClientCall(Op.ROUTES, RoutesRequest(None, 0), RoutesReply.decode)
        await self._run([call], None)
        routes = parse_routes_reply(call.result, self.keyspace)
        return routes is not None and any(
            each.id in call.result.with_loss for each in routes.view.shards_in(start, stop)
        )

    async def _follow(self, start: bytes, stop: bytes, follow: Follow, *, limit: int, reverse: bool) -> Page:
        plan = plan_follow(start, stop, follow, limit=limit, reverse=reverse, keyspace=self.keyspace)
        call = plan.call()
        await self._run([call], None)
        page: Page = call.result
        plan.take(page)
        return page
