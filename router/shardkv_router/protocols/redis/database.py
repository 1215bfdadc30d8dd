"""A Redis database: number 0 is the keyspace `default`, 1 to 15 are the keyspaces of these names.

A database without a keyspace reads as empty, and its first write creates one.

Invariant: a keyspace is created only for a write that the router's service has accepted and then failed to route, so
whatever the service refuses creates nothing.
"""

from collections.abc import Sequence
from copy import copy
from functools import partial
from itertools import repeat
from typing import Any

from shardkv.errors import BatchTooLarge, ShardKVError, UnknownKeyspace
from shardkv.limits import Limits, for_redis_transactions
from shardkv.wire.frames import WANT_NO_VALUES, WANT_TTLS, WANT_VERSIONS, Read, Request, Write, refused
from shardkv.wire.messages import LARGE_COMMITS, Context, Op
from shardkv_router.client_liveness import ClientLiveness
from shardkv_router.protocols.login import PeerLogin
from shardkv_router.protocols.redis.server import RedisServer
from shardkv_router.protocols.redis.workspace import ABSENT, Row, too_much_read
from shardkv_router.protocols.steps import Steps, call_frame, checked, error_in, in_slices, wait_for

DATABASES = 16
CONTEXTS = {number: Context(number, str(number or "default"), None, None) for number in range(DATABASES)}
WITHOUT_MULTI_HINT = (
    "If it need not be atomic, send single commands without MULTI. In redis-py, use pipeline(transaction=False)."
)


class Database:
    """Sends frames to the keyspace of one database. Its number is their `ctx`."""

    def __init__(
        self, server: RedisServer, limits: Limits, login: PeerLogin, number: int, liveness: ClientLiveness | None = None
    ) -> None:
        self.server = server
        self.backend = server.backend
        self.limits = limits
        self.request_keys_max = limits.operations_max
        """The keys of one read, also where `limits` allow a transaction more."""
        self.login = login
        self.liveness = liveness or ClientLiveness()
        self.number = number
        self.keyspace = CONTEXTS[number].keyspace

    def other(self, number: int) -> Database:
        """Return another database for the same connection."""
        return Database(self.server, self.limits, self.login, number, self.liveness)

    def for_transaction(self, keys: int) -> Database:
        """Return this database with the limits for a transaction on this many keys. Raises BatchTooLarge."""
        if keys <= self.limits.operations_max:
            return self
        limits, reason = for_redis_transactions(self.limits), ""
        nodes = self.backend.topology.members
        if old := sorted(name for name, node in nodes.items() if not node.features & LARGE_COMMITS):
            limits, reason = self.limits, f" until {old[0]} runs the new release"
        if keys > limits.operations_max:
            raise BatchTooLarge(
                f"The transaction has {keys} keys; the limit is {limits.operations_max}{reason}. Nothing was written.",
                hint="Split it into several transactions.",
            )
        wider = copy(self)
        wider.limits = limits
        return wider

    def send(self, frame: Request) -> Steps[Any]:
        """Return the reply to a frame, which may be an error. None: it is no write, and there is no keyspace yet."""
        frame.ctx = self.number
        (reply,) = yield [frame]
        if self.number and isinstance(error_in(reply), UnknownKeyspace):
            find = partial(self.backend.find_keyspace, self.keyspace, create=isinstance(frame, Write))
            try:
                if not (yield from wait_for(find)):
                    return None
            except ShardKVError as error:
                return refused(0, 0, error)
            (reply,) = yield [frame]
        return reply

    def call(self, op: Op, message: Any) -> Steps[Any]:
        """Return the answer to a call; None: there is no keyspace yet. Raises ShardKVError."""
        reply = yield from self.send(call_frame(op, message))
        return None if reply is None else checked(reply).payload

    def read(self, keys: list[bytes], rows: dict[bytes, Row], *, values: bool) -> Steps[None]:
        """Add the rows of any number of keys to `rows`. Raises ShardKVError."""
        want = WANT_VERSIONS | WANT_TTLS | (0 if values else WANT_NO_VALUES)
        size, count = 0, self.limits.operations_max
        for at in range(0, len(keys), count):
            some = keys[at : at + count]
            reply = checked((yield from self.send(Read(0, 0, 0, None, some, want=want))))
            if reply is None:
                rows.update(zip(some, repeat(ABSENT)))
                continue
            rows.update(zip(some, map(Row, reply.values, reply.ttls, reply.versions, strict=False), strict=True))
            size += sum(map(len, filter(None, reply.values)))
            if size > self.limits.values_bytes_max:
                raise too_much_read(self.limits.values_bytes_max)

    def by_shard(self, keys: Sequence[bytes]) -> Steps[list[list[bytes]]]:
        """Group keys by their current shard."""
        view = self.backend.topology.keyspaces.get(self.keyspace)
        if view is None or len(keys) < 2:
            return [list(keys)]
        groups: dict[int, list[bytes]] = {}

        def add(some: Sequence[bytes]) -> None:
            for position, key in zip(view.positions(some), some, strict=True):
                groups.setdefault(position, []).append(key)

        yield from in_slices(keys, add)
        return list(groups.values())
