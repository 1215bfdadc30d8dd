"""`AsyncTransactionLog`: what `tx.log(name)` returns."""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import cast

from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.logs.aio.generations import after_refusal, last_seen
from shardkv.logs.aio.protocols import AsyncLogClient, AsyncLogTransaction
from shardkv.logs.entries import PendingEntry
from shardkv.logs.format import LogGeneration, LogKeys
from shardkv.public import public
from shardkv.write_batch import Text


class _Chosen(dict[bytes, LogGeneration]):
    """The generation in which an attempt buffers the entries of its log."""


@public("shardkv")
class AsyncTransactionLog[In = Text]:
    """A log inside a transaction. Its entries are appended if the transaction commits."""

    def __init__(self, tx: AsyncLogTransaction[In], name: str) -> None:
        if tx._store._layers.is_embedded:
            raise InvalidArgument("An engine has no named logs.", hint="Use `append` with a prefix, or a cluster.")
        self.name = name
        self._tx = tx
        self._db = cast(AsyncLogClient, tx._store)
        self._keys = LogKeys(name)

    def append(self, value: In) -> PendingEntry:
        """Buffer an entry. This never needs `await`. The result has its `position` after the commit.

        Appends of different transactions do not conflict. The log is the home of the transaction, so a second log and
        `home=True` raise InvalidArgument.
        """
        tx, keys = self._tx, self._keys
        with tx._step_lock:
            generation = tx._layers.state(_Chosen).setdefault(keys.entries, last_seen(self._db._layers, keys))
            entry = tx.append(keys.prefix_of(generation), value)
            tx._layers.commit_with = partial(self._commit, generation)
        return PendingEntry(lambda: keys.position_in(entry._stored_key()))

    async def _commit(
        self, generation: LogGeneration, commit: Callable[[bytes, Mapping[bytes, int]], Awaitable[None]]
    ) -> None:
        """Send the commit again if its generation was outdated. So even a block that runs only once succeeds."""
        keys = self._keys
        while True:
            try:
                await commit(keys.prefix_of(generation), keys.conditions_of(generation))
                return
            except ShardKVError as error:
                if (other := await after_refusal(self._db, keys, generation, error, None)) is None:
                    raise
                generation = other
