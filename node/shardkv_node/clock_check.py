"""Holds back the start of a node whose clock is far ahead of the other machines' (P22).

Opening the store takes the wall time into the expiry clock, which never goes back. So this check comes before that, and
writes nothing. Each machine has a vote, and the node waits unless more of them agree with its clock than are behind it.
A tie waits too: its peers would ignore the node anyway.

- A long pause alone holds nothing back, because the other clocks have advanced too.
- A clock that is behind the time in this node's store has no vote. Either it is wrong, or waiting comes too late.
- A waiting node answers with its own clock, so nodes that start together outvote a wrong metadata process.
"""

import asyncio
import logging
import os
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import msgspec

from shardkv.base.hybrid_clock import COUNTER_BITS, DRIFT_MS_MAX
from shardkv.control.shards.replicas import copies_of
from shardkv.errors import AuthError, ProtocolError, ShardKVError, StorageError, UnavailableError
from shardkv.servers.startup import ServerSettings, listen_inside
from shardkv.topology.machines import host_in
from shardkv.topology.view import Topology
from shardkv.transport.channel import Channel
from shardkv.transport.loop import until_first
from shardkv.transport.serving.server import Server
from shardkv.transport.serving.server_connection import OpenRequest, ServerConnection
from shardkv.transport.serving.systemd import report_start
from shardkv.wire.frames import Call, Reply, payload_of
from shardkv.wire.hello import WAITS_FOR_CLOCK, Identity
from shardkv.wire.messages import Op, ReportRequest, raw
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.manifest.identity import read_identity
from shardkv_node.engine.manifest.manifest import read_current, read_manifest
from shardkv_node.state_files import read_topology

log = logging.getLogger(__name__)

ANSWER_TIMEOUT_S = 5.0
ASK_INTERVAL_S = 1.0
CHECK_INTERVAL_S = 0.05
PATIENCE_S = 5.0
"""How long to wait for the clocks of most machines once the metadata answers. The others may be off for days."""


class ClockWitness(NamedTuple):
    machine: str
    role: str
    address: str


async def wait_for_clock(
    settings: ServerSettings, directory: str, metas: list[str], vfs: Vfs, stop: asyncio.Event
) -> bool:
    """Wait until the node in `directory` may use its clock. Returns False if `stop` was set first."""
    try:
        stored_ms = _stored_time_ms(vfs, os.path.join(directory, "store"))
        if stored_ms is None or _wall_ms() <= stored_ms + DRIFT_MS_MAX:
            return True
        saved = read_topology(Path(directory), vfs)
        topology = saved.view() if saved else Topology()
    except StorageError, msgspec.MsgspecError, ValueError:  # the start reports that
        return True
    if settings.name in topology.nodes and any(copies_of(each) > 1 for each in topology.shards.held_by(settings.name)):
        await until_first(ClockCheck(settings, topology, metas, stored_ms).run(), stop.wait())
    return not stop.is_set()


class ClockCheck:
    """One wait, and the `Service` of the node during it. `stored_ms`: a time that its expiry clock has passed."""

    def __init__(self, settings: ServerSettings, topology: Topology, metas: list[str], stored_ms: int) -> None:
        cluster_id = topology.cluster.cluster_id if topology.cluster else None
        self._settings, self._stored_ms = settings, stored_ms
        self._me = Identity("node", settings.name, cluster_id, secret=settings.secret, tls=settings.tls)
        self._machine = topology.nodes[settings.name].host
        self._witnesses = _witnesses(topology, settings.name, metas)
        self._offsets_ms: dict[ClockWitness, int] = {}
        """From the monotonic clock to that of each witness. One that falls silent keeps its vote."""
        self._patient_until = float("inf")
        self._reason = "Waiting for the metadata, and for the clocks of other machines."

    async def run(self) -> None:
        await until_first(self._wait(), *map(self._follow, self._witnesses), report_start(lambda: self._reason))

    async def _wait(self) -> None:
        machines = {self._machine, *(witness.machine for witness in self._witnesses)}
        server: Server | None = None
        log.info("checking_clock machines=%d", len(machines))
        try:
            while True:
                await asyncio.sleep(CHECK_INTERVAL_S)
                agreeing, behind = self._votes()
                has_majority = bool(self._offsets_ms) and 2 * len(agreeing) > len(machines)
                if len(behind) >= len(agreeing):
                    self._reason = (
                        f"Its clock is {min(behind.values()) / 1000:,.0f} s ahead of that of "
                        f"{', '.join(sorted(behind))}. It starts as soon as the wrong clock is corrected."
                    )
                    server = server or await self._announce()
                elif has_majority or time.monotonic() > self._patient_until:
                    return
        finally:
            if server is not None:
                await server.drain(grace_s=0)

    def _votes(self) -> tuple[set[str], dict[str, int]]:
        """Return the machines that agree with this clock, and by how many milliseconds each other one is behind it."""
        agreeing, behind = {self._machine}, {}
        wall_ms, monotonic_ms = _wall_ms(), _monotonic_ms()
        for witness, offset_ms in self._offsets_ms.items():
            reading_ms = monotonic_ms + offset_ms
            if wall_ms <= reading_ms + DRIFT_MS_MAX:
                agreeing.add(witness.machine)
            elif self._stored_ms <= reading_ms + DRIFT_MS_MAX:
                behind[witness.machine] = wall_ms - reading_ms
        # The expiry clock of a node counts for more than the wall clock of a metadata process beside it.
        return agreeing, {name: ms for name, ms in behind.items() if name == self._machine or name not in agreeing}

    async def _follow(self, witness: ClockWitness) -> None:
        """Keep reading the clock of a process."""
        channel = Channel([witness.address], me=lambda: self._me, expected=Identity(witness.role, ""))
        channel.start()
        try:
            while True:
                with suppress(ShardKVError, TimeoutError):
                    await channel.wait_connected(ANSWER_TIMEOUT_S)
                    self._offsets_ms[witness] = await _offset_ms(channel)
                # No node can start without the metadata. If that refuses it, the start must continue and say why.
                is_refused = isinstance(channel.last_problem, AuthError | ProtocolError)
                if witness.role == "meta" and (witness in self._offsets_ms or is_refused):
                    self._patient_until = min(self._patient_until, time.monotonic() + PATIENCE_S)
                await asyncio.sleep(ASK_INTERVAL_S)
        finally:
            await channel.close()

    async def _announce(self) -> Server:
        """Listen at the node's address under another name, so that no peer takes the node for started."""
        log.warning("clock_ahead reason=%r", self._reason)
        settings, me = self._settings, replace(self._me, name=self._me.name + WAITS_FOR_CLOCK)
        server = Server(
            self,
            me=lambda: me,
            limits=settings.limits,
            requires_users=settings.requires_users,
            serves_all_accounts=settings.serves_all_accounts,
        )
        server.service_unready = lambda: "Waiting for a wrong clock to be corrected."
        await listen_inside(server, settings.bind, settings.port, settings.advertise, settings.socket)
        return server

    def handle(self, batch: list[OpenRequest]) -> None:
        for opened in batch:
            opened.fail(UnavailableError(self._reason))

    def on_closed(self, connection: ServerConnection) -> None:
        """Do nothing: the witness keeps no state for a connection."""


def _witnesses(topology: Topology, name: str, metas: list[str]) -> list[ClockWitness]:
    """Return the metadata processes, and one other node of each machine."""
    nodes = [node for node in topology.members.values() if node.address]
    machines = {host_in(node.address): node.host for node in nodes}
    others = {node.host: node.address for node in nodes if node.name != name}
    return [
        *(ClockWitness(machines.get(host_in(each), host_in(each)), "meta", each) for each in dict.fromkeys(metas)),
        *(ClockWitness(machine, "node", address) for machine, address in others.items()),
    ]


async def _offset_ms(channel: Channel) -> int:
    """Return how far a peer's clock is ahead of the monotonic one, at most. So a slow answer holds no node back."""
    replies: asyncio.Queue[Reply | ShardKVError] = asyncio.Queue()
    sent_ms = _monotonic_ms()
    channel.send(Call(0, 0, 0, None, Op.STATUS, raw(ReportRequest(shards=[]))), replies.put_nowait)
    async with asyncio.timeout(ANSWER_TIMEOUT_S):
        reply = await replies.get()
    if isinstance(reply, ShardKVError):
        raise reply
    reading_ms = reply.clock >> COUNTER_BITS  # even a refusal has the wall time
    with suppress(ShardKVError, KeyError):  # only a running node has an expiry clock
        reading_ms = max(reading_ms, msgspec.msgpack.decode(payload_of(reply))["replication"]["clock_ms"])
    return reading_ms - sent_ms


def _stored_time_ms(vfs: Vfs, store: str) -> int | None:
    """Return the expiry clock as of the last start, flush or stop. None: there is no store."""
    store_id = read_identity(vfs, store)
    if store_id is None:
        return None
    state, _ = read_manifest(vfs, store, read_current(vfs, store), store_id)
    return state.hlc >> COUNTER_BITS


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


def _monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000
