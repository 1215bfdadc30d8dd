"""Asks the processes of a cluster whether a change of users has reached them, and when their certificates expire."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import monotonic

from shardkv.errors import ShardKVError
from shardkv.metadata.meta_addresses import registered_metas
from shardkv.metadata.store import StoreView
from shardkv.transport.single_call import call_once
from shardkv.wire.hello import Identity
from shardkv.wire.messages import AccessState, Op

ANSWER_TIMEOUT_S = 1.0
CERTIFICATES_CACHE_S = 5.0


class AccessStates:
    """Processes that do not answer in time are skipped."""

    def __init__(self, view: StoreView, me: Callable[[], Identity]) -> None:
        self._view = view
        self._me = me
        self._expiries: dict[str, int] = {}
        self.certificate_problems: dict[str, str] = {}
        """Why processes have not loaded their changed TLS files, as of the last `certificates`."""
        self._fresh_until = 0.0

    async def wait_for_users(self) -> None:
        """Wait until the routers and nodes enforce the users of the current view."""
        await self._ask_all(self._routers_and_nodes(), self._view.revision)

    async def certificates(self) -> dict[str, int]:
        """Return the Unix time at which the certificate of each process expires. A silent one keeps its last answer."""
        if self._me().tls is not None and monotonic() >= self._fresh_until:
            metas = {Identity("meta", name): address for name, address in registered_metas(self._view).items()}
            processes = self._routers_and_nodes() | metas
            states = await self._ask_all(processes, 0)
            self._expiries = {
                process.name: expiry
                for process, state in zip(processes, states, strict=True)
                if (expiry := state.certificate_expires_s if state else self._expiries.get(process.name)) is not None
            }
            self.certificate_problems = {
                process.name: problem
                for process, state in zip(processes, states, strict=True)
                if (problem := state.certificate_problem if state else self.certificate_problems.get(process.name))
            }
            self._fresh_until = monotonic() + CERTIFICATES_CACHE_S
        return self._expiries

    def _routers_and_nodes(self) -> dict[Identity, str]:
        topology = self._view.topology
        nodes = {Identity("node", name): node.address for name, node in topology.members.items() if node.address}
        return nodes | {Identity("router", name): router.address for name, router in topology.routers.items()}

    async def _ask_all(self, processes: dict[Identity, str], revision: int) -> list[AccessState | None]:
        calls = []
        async with asyncio.TaskGroup() as group:
            for process, address in processes.items():
                calls.append(group.create_task(self._ask(process, address, revision)))
                # Routers and nodes leave a metadata process that answers no ping for a second. On a busy machine, the
                # TLS handshakes with all processes can take that long, so they must not share one turn of the loop.
                await asyncio.sleep(0)
        return [call.result() for call in calls]

    async def _ask(self, process: Identity, address: str, revision: int) -> AccessState | None:
        request = AccessState(revision)
        try:
            reply = await call_once(process, address, Op.ACCESS_STATE, request, me=self._me, timeout_s=ANSWER_TIMEOUT_S)
            return AccessState.decode(reply)
        except ShardKVError:
            return None
