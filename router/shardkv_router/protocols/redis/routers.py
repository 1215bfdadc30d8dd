"""Calls to the other routers of the cluster. Clients that share a port cannot choose one, so they all answer alike."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from shardkv.errors import ShardKVError
from shardkv.topology.view import Topology
from shardkv.transport.single_call import call_once
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Op
from shardkv.wire.redis import RedisRequest

TIMEOUT_S = 2.0


class OtherRouters:
    """The registered routers, except this one."""

    def __init__(self, me: Callable[[], Identity], topology: Callable[[], Topology]) -> None:
        self._me = me
        self._topology = topology

    @property
    def names(self) -> set[str]:
        return self._topology().routers.keys() - {self._me().name}

    async def ask(
        self, request: RedisRequest, kind: Any, is_enough: Callable[[Any], bool] = lambda _: False
    ) -> dict[str, Any]:
        """Return the answers, of type `kind`, of the routers that answer in time; or up to the first that is enough."""
        answers: dict[str, Any] = {}

        async def ask_one(name: str, address: str) -> bool:
            router = Identity("router", name)
            with suppress(ShardKVError):
                payload = await call_once(router, address, Op.REDIS, request, me=self._me, timeout_s=TIMEOUT_S)
                answers[name] = msgspec.msgpack.decode(payload, type=kind)
            return name in answers and is_enough(answers[name])

        routers = self._topology().routers
        tasks = [asyncio.create_task(ask_one(name, routers[name].address)) for name in sorted(self.names)]
        try:
            for answer in asyncio.as_completed(tasks):
                if await answer:
                    break
        finally:
            for task in tasks:
                task.cancel()
        return answers
