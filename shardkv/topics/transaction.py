"""`TransactionTopic`: what `tx.topic(name)` returns. It makes no request, so it serves both kinds of client."""

from typing import Any

from shardkv.errors import InvalidArgument
from shardkv.layers.aio import AsyncRawTransaction
from shardkv.layers.blocking import RawTransaction
from shardkv.public import public
from shardkv.topics.format import TTL_MS, StoredMessage, encode_value, key_of
from shardkv.topics.payloads import encode_payload
from shardkv.topics.selection import to_name
from shardkv.value_codec import Codec, CodecName, to_codec


class _Unpublished(dict[bytes, list[StoredMessage]]):
    """The messages of an attempt, by the key of their topic. A commit writes a key once, so they share one value."""


@public("shardkv")
class TransactionTopic[Published = Any]:
    """A topic inside a transaction. Its messages are published if the transaction commits."""

    def __init__(
        self, tx: AsyncRawTransaction | RawTransaction, name: str, *, codec: CodecName | Codec[Any] | None
    ) -> None:
        if tx._store._layers.is_embedded:
            raise InvalidArgument("An engine has no topics.", hint="Use a cluster and its client, or a queue.")
        self.name = name
        self._tx = tx
        self._key = key_of(to_name(name))
        self._codec = to_codec(codec)

    def publish(self, payload: Published) -> None:
        """Buffer a message. Do not await this. Together, those of one topic must fit into the limit for a value."""
        message = encode_payload(payload, self._codec)
        unpublished = self._tx._layers.state(_Unpublished)
        with self._tx._step_lock:
            self._write([message])  # now too, since a transaction that has ended or cannot write must refuse it
            if self._key not in unpublished:
                unpublished[self._key] = []
                self._tx._layers.before_commit.append(lambda: self._write(unpublished[self._key]))
            unpublished[self._key].append(message)

    def _write(self, messages: list[StoredMessage]) -> None:
        self._tx.put(self._key, encode_value(messages), ttl=TTL_MS / 1000)
