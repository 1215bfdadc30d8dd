"""Fetches the busiest clients for the page, in the background.

Invariants: no viewer waits for it. The result has no keys, so every viewer may see it.
"""

import random
from time import monotonic, time_ns
from typing import Any

import msgspec

from shardkv.errors import ShardKVError
from shardkv.servers.web.collector import ClusterSample, ProcessState
from shardkv.transport.loop import Tasks
from shardkv.transport.single_call import call_once
from shardkv.wire.clients import Clients, ClientsRequest, ClientStatus
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Op

CLIENTS_SHOWN = 10
TIMEOUT_S = 10.0
PAUSE_S = 1.0
PAUSE_PER_CLIENT_S = 0.002
"""Each server describes all its clients, so a long list is fetched less often."""


class ClientSurveyor:
    """Keeps the last list, and requests the next."""

    def __init__(self, me: Identity) -> None:
        self._me = me
        self._last: dict[str, Any] | None = None
        self._tasks = Tasks()
        self._fresh_until = 0.0

    def latest(self, cluster: ClusterSample) -> dict[str, Any] | None:
        """Return the data of the card, None before the first, and start a request if one is due."""
        if monotonic() >= self._fresh_until:
            self._fresh_until = monotonic() + TIMEOUT_S + PAUSE_S
            self._tasks.start(self._refresh([each for each in cluster.processes if each.role == "router" and each.up]))
        return self._last

    async def close(self) -> None:
        self._tasks.cancel()
        await self._tasks.wait()

    async def _refresh(self, routers: list[ProcessState]) -> None:
        try:
            found = await self._ask(random.choice(routers)) if routers else Clients([], 0, {"any router": ""})
            problem = f"There is no list from {', '.join(sorted(found.silent))}." if found.silent else ""
        except ShardKVError as error:
            found, problem = Clients([], 0), error.message
        rows = [*map(_row, found.clients)]
        self._last = {"rows": rows, "total": found.total, "problem": problem, "at_ms": time_ns() // 1_000_000}
        self._fresh_until = monotonic() + PAUSE_S + PAUSE_PER_CLIENT_S * found.total

    async def _ask(self, router: ProcessState) -> Clients:
        process, request = Identity("router", router.name), ClientsRequest(CLIENTS_SHOWN)
        reply = await call_once(process, router.address, Op.CLIENTS, request, me=lambda: self._me, timeout_s=TIMEOUT_S)
        return msgspec.msgpack.decode(reply, type=Clients)


def _row(client: ClientStatus) -> dict[str, Any]:
    call = client.oldest_call
    return msgspec.structs.asdict(client) | {
        "oldest_call": call and {"operation": call.operation, "seconds": call.seconds, "keyspace": call.keyspace},
        "snapshots": len(client.snapshots),
    }
