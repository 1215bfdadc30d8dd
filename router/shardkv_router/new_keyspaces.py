"""`NewKeyspaces`: holds the requests for a keyspace that the router does not know, until its topology is current.

The keyspace may have just been created through another router. One read of its document serves all requests that wait.

Invariants: a request is passed on once. That is when its keyspace appears, or the topology is as new as the document
was after the request came, or the read has failed or taken too long. At most one read is in flight.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from shardkv.errors import ShardKVError
from shardkv.servers.metadata.client import MetaClient
from shardkv.topology.documents import KEYSPACES
from shardkv.topology.view import Topology
from shardkv.transport.loop import Tasks
from shardkv.transport.serving.server_connection import OpenRequest

WAIT_S = 2.0
"""Longest wait, if the metadata is silent. A request also keeps half of its time, so that it gets its refusal."""


@dataclass(slots=True, eq=False)
class _Held:
    opened: OpenRequest
    keyspace: str
    revision: int | None = None
    """The revision of the keyspace's document, after the request came; 0: there is none. None: not read yet."""


class NewKeyspaces:
    """`resume` gets the requests that have waited. Call `update` after all others that follow the topology."""

    def __init__(self, meta: MetaClient, resume: Callable[[list[OpenRequest]], None]) -> None:
        self._meta = meta
        self._resume = resume
        self._loop = asyncio.get_running_loop()
        self._topology = Topology()
        self._held: dict[_Held, None] = {}
        self._tasks = Tasks()
        self._is_reading = False

    def hold(self, opened: OpenRequest, keyspace: str) -> bool:
        """Let a request wait. Returns False if there is no metadata to wait for."""
        if not self._meta.connected:
            return False
        held, deadline = _Held(opened, keyspace), opened.deadline
        wait_s = WAIT_S if deadline is None else min(WAIT_S, (deadline - self._loop.time()) / 2)
        self._held[held] = None
        opened.wait(lambda: self._release([held]), wait_s)
        if not self._is_reading:
            self._is_reading = True
            self._tasks.start(self._read_revisions())
        return True

    def update(self, topology: Topology) -> None:
        self._topology = topology
        self._release([*filter(self._is_due, self._held)])

    def close(self) -> None:
        self._tasks.cancel()

    def _is_due(self, held: _Held) -> bool:
        is_current = held.revision is not None and held.revision <= self._topology.revision
        return is_current or held.keyspace in self._topology.keyspaces

    async def _read_revisions(self) -> None:
        try:
            while unread := [held for held in self._held if held.revision is None]:
                keyspace = unread[0].keyspace
                revision = await self._revision_of(f"{KEYSPACES}{keyspace}")
                for held in unread:
                    if held.keyspace == keyspace:
                        held.revision = revision
                self.update(self._topology)
        finally:
            self._is_reading = False

    async def _revision_of(self, key: str) -> int:
        """Not the revision of the store: no topology reaches that if other programs write to the same etcd."""
        try:
            found = await self._meta.read(key, timeout_s=WAIT_S)
        except ShardKVError:
            return 0
        return next((entry.revision for entry in found.entries if entry.key == key), 0)

    def _release(self, due: list[_Held]) -> None:
        for held in due:
            del self._held[held]
            held.opened.resume()
        if due:
            self._resume([held.opened for held in due])
