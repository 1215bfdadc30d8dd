"""Generated from client/aio/table_client.py by `python -m tests.make_client`: change that file."""

from typing import Any, cast

from shardkv.base.units import Ttl
from shardkv.layers.blocking import RawClient
from shardkv.public import public
from shardkv.tables.blocking.client import TableStore
from shardkv.tables.keys import KeyPart
from shardkv.tables.queries import plan_query
lazy from shardkv.client.blocking.watch import Watch


@public("shardkv")
class TableClient[Record](TableStore[Record]):
    """A table of a client."""

    def watch(
        self,
        *values: KeyPart,
        initial: bool = False,
        cursor: str | None = None,
        keep: Ttl | None = None,
        timeout: float | None = None,
    ) -> Watch[tuple[Any, ...], Record]:
        """Watch the records that have `values` in the leading fields of their key; by default all.

        The `key` of an event is the tuple of the key fields, and the `value` of a put is the record. The other
        arguments are those of the client's `watch`. A `cursor` of other records raises InvalidArgument.

        An index cannot be watched.
        """
        table = self._table
        query = plan_query(table, None, values)
        client = cast(RawClient, self._store)._watching(table.id_in, table.decode_key, table.decode)
        options: dict[str, Any] = {} if keep is None else {"keep": keep}
        watch = client.watch(
            start=query.start, stop=query.stop, initial=initial, cursor=cursor, timeout=timeout, **options
        )
        return cast("Watch[tuple[Any, ...], Record]", watch)
