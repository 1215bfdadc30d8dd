"""`AsyncTableClient`: what `db.table` returns. It adds `watch` to the methods that a table also has in an engine."""

from typing import Any, cast

from shardkv.base.units import Ttl
from shardkv.layers.aio import AsyncRawClient
from shardkv.public import public
from shardkv.tables.aio.client import AsyncTableStore
from shardkv.tables.keys import KeyPart
from shardkv.tables.queries import plan_query
lazy from shardkv.client.aio.watch import AsyncWatch
lazy from shardkv.layers.awaitable_context import AwaitableContext


@public("shardkv")
class AsyncTableClient[Record](AsyncTableStore[Record]):
    """A table of a client."""

    def watch(
        self,
        *values: KeyPart,
        initial: bool = False,
        cursor: str | None = None,
        keep: Ttl | None = None,
        timeout: float | None = None,
    ) -> AwaitableContext[AsyncWatch[tuple[Any, ...], Record]]:
        """Watch the records that have `values` in the leading fields of their key; by default all.

        The `key` of an event is the tuple of the key fields, and the `value` of a put is the record. The other
        arguments are those of the client's `watch`. A `cursor` of other records raises InvalidArgument.

        An index cannot be watched.
        """
        table = self._table
        query = plan_query(table, None, values)
        client = cast(AsyncRawClient, self._store)._watching(table.id_in, table.decode_key, table.decode)
        options: dict[str, Any] = {} if keep is None else {"keep": keep}
        watch = client.watch(
            start=query.start, stop=query.stop, initial=initial, cursor=cursor, timeout=timeout, **options
        )
        return cast("AwaitableContext[AsyncWatch[tuple[Any, ...], Record]]", watch)
