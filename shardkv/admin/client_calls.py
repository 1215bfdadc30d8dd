"""The methods of `Admin` that list and disconnect clients."""

from shardkv.admin.admin_connection import AdminConnection
from shardkv.base.units import plain_number
from shardkv.errors import InvalidArgument, UnknownOperation
from shardkv.wire.clients import Clients, ClientsRequest, Disconnect
from shardkv.wire.frames import Message
from shardkv.wire.messages import Op


class ClientCalls:
    """A part of `Admin`."""

    _connection: AdminConnection

    def clients(self, *, limit: int | None = None) -> Clients:
        """Return the clients of all routers and nodes, the busiest first.

        `limit`: return only this many, and those that have a snapshot. It needs the right "monitor". The range of a
        call or snapshot is included only if the caller may read it.
        """
        limit = plain_number(limit)
        if limit is not None and (isinstance(limit, bool) or not isinstance(limit, int) or limit < 1):
            raise InvalidArgument(f"The limit is an integer of at least 1, not {limit!r}.")
        return self._ask_router(Op.CLIENTS, ClientsRequest(limit))

    def disconnect(self, id: str) -> Clients:
        """End the connections, open calls and snapshots of the client with this `id`, and return it as it was.

        To the client, this is a lost connection: it reconnects and retries its calls, unless its user is revoked. A
        write is still applied at most once. Its locks stay. It needs the right "admin".

        The client may still be connected to the servers in `silent`. Raises InvalidArgument if no server has it.
        """
        if not isinstance(id, str):
            raise InvalidArgument(f"The id of a client is a string, not {id!r:.60}.", hint="See `Admin.clients`.")
        return self._ask_router(Op.DISCONNECT, Disconnect(id))

    def _ask_router(self, op: Op, request: Message) -> Clients:
        try:
            return self._connection.call(op, request, Clients, takes_s=0)
        except UnknownOperation:
            raise UnknownOperation(
                "The process at this address has no list of clients.",
                hint="Connect to a router.",
            ) from None
