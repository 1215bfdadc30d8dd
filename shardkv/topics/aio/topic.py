"""`AsyncTopic`: publishes to one topic."""

from collections.abc import Iterable, Mapping
from typing import Any

from shardkv.base.units import Ttl
from shardkv.errors import InvalidArgument, ShardKVError, ValueTooLarge
from shardkv.layers.aio import AsyncRawClient
from shardkv.layers.awaitable_context import awaitable_context
from shardkv.public import public
from shardkv.topics.aio.subscription import AsyncTopicSubscription, open_subscription
from shardkv.topics.format import SUBSCRIPTION_KEEP_S, TTL_MS, encode_values, key_of
from shardkv.topics.payloads import encode_payload
from shardkv.topics.selection import TopicSelection, to_name
from shardkv.value_codec import Codec, CodecName, to_codec


@public("shardkv")
class AsyncTopic[Published = Any]:
    """A named stream of messages: see `AsyncClient.topic`. It has no state, so any number of callers may share it.

    A name has from 1 to 1,024 bytes, and a message can be nearly as large as a value. If one `publish` returns before
    another is called, its message arrives first. A message is published once, even if the client retries.

    A publication is a put of the key `topic:{NAME}:message`, which expires after a millisecond. So all messages of a
    topic go through one shard; for a busy stream, use `publish_many`. Subscriptions watch these keys, so the messages
    of a topic with subscribers stay in the history for `keep` seconds.
    """

    def __init__(
        self, db: AsyncRawClient, name: str, *, codec: CodecName | Codec[Published] | None, value_bytes_max: int
    ) -> None:
        self.name = name
        self._db = db
        self._key = key_of(to_name(name))
        self._codec = to_codec(codec)
        self._value_bytes_max = value_bytes_max

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    async def publish(self, payload: Published, *, timeout: float | None = None) -> None:
        """Send a message to the current subscribers. It is as durable as a put when this returns.

        After OutcomeUnknown, it was published once or not at all.
        """
        await self.publish_many([payload], timeout=timeout)

    async def publish_many(self, payloads: Iterable[Published], *, timeout: float | None = None) -> None:
        """Publish messages in this order, with one write for each 256 KiB. `timeout` applies to each write.

        If it fails, the error's `detail["published"]` is the number of leading messages that were certainly published.
        """
        if isinstance(payloads, str | bytes | bytearray | Mapping) or not isinstance(payloads, Iterable):
            raise InvalidArgument(
                f"Expected a list of payloads, got one {type(payloads).__name__}.", hint="Use publish for one message."
            )
        messages = [encode_payload(payload, self._codec) for payload in payloads]
        writes = list(encode_values(messages, self._value_bytes_max))
        published = 0
        try:
            self._check_sizes([value for value, _ in writes])
            for value, count in writes:
                await self._db.put(self._key, value, ttl=TTL_MS / 1000, timeout=timeout)
                published += count
        except ShardKVError as error:
            error.detail = error.detail | {"published": published}
            raise

    def _check_sizes(self, values: list[bytes]) -> None:
        size = max(map(len, values), default=0)
        if size > self._value_bytes_max:
            raise ValueTooLarge(
                f"A message for the topic {self.name!r} has {size} bytes; the limit is {self._value_bytes_max} bytes.",
                detail={"bytes": size, "limit": self._value_bytes_max},
                hint="Split it into several messages.",
            )

    @awaitable_context
    async def subscribe(
        self, *, keep: Ttl = SUBSCRIPTION_KEEP_S, timeout: float | None = None
    ) -> AsyncTopicSubscription[Published]:
        """Receive the messages that are published after this call returns: see `AsyncClient.subscribe`."""
        selection = TopicSelection([self.name], None, None)
        return await open_subscription(self._db, selection, self._codec, keep=keep, timeout=timeout)
