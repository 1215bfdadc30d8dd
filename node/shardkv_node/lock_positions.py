"""`LockPositions`: answers LOCK_TURN from the queues that a node keeps in memory. See `shardkv.locks.queues`."""

from time import monotonic

import xxhash

from shardkv.errors import InvalidArgument
from shardkv.limits import Limits
from shardkv.locks.queues import LockQueues
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.checks import check_keys
from shardkv.wire.frames import Call, shard_of
from shardkv.wire.lock_turns import LockTurn
from shardkv_node.disk_reads import DiskReads
from shardkv_node.engine.store import Store
from shardkv_node.ownership import Ownership
from shardkv_node.reads.long_calls import LongCalls, Stepped


class LockPositions:
    """The waiters for the locks in a node's shards. An answer is only advice, so no follower confirms it."""

    def __init__(self, store: Store, ownership: Ownership, limits: Limits, steps: LongCalls, disk: DiskReads) -> None:
        self._steps = steps
        self._disk = disk
        self._store = store
        self._ownership = ownership
        self._limits = limits
        self._queues = LockQueues()

    def handle(self, opened: OpenRequest, call: Call) -> None:
        request = LockTurn.decode(call.payload)
        check_keys([request.key], self._limits)
        if call.route is None:
            raise InvalidArgument("A request to a node must name its shard.", hint="Send it to a router.")
        answering = self._answer(opened, request, call.route)
        self._steps.run(opened, answering, caller=call.ctx)

    def _answer(self, opened: OpenRequest, request: LockTurn, route: int) -> Stepped:
        def version() -> int:
            return self._store.tablets.find(self._ownership.period_at(route).tablet).version_of(request.key)

        is_free = not (yield from self._disk.steps(version, opened.deadline))
        lock = shard_of(route), xxhash.xxh3_128_intdigest(request.key)  # a key may have 64 KiB
        position = 0
        if request.waited_ms is None:
            self._queues.leave(lock, request.waiter, is_free=is_free)
        else:
            position = self._queues.ask(
                lock, request.waiter, request.waited_ms / 1000, is_free=is_free, now=monotonic()
            )
        opened.reply(position)
