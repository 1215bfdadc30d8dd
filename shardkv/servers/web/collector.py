"""`Collector`: asks the metadata for the state of the cluster, and every process for its metrics.

Invariants: it asks only on demand, and at most once a second however many viewers there are. All processes are asked at
once, so silent ones delay a snapshot by one timeout in all. While no metadata process answers, the last known processes
are still asked.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from time import monotonic, time_ns

import msgspec

from shardkv.control.status.status import Shard, Status
from shardkv.errors import AuthError, DeadlineExceeded, ShardKVError
from shardkv.metrics import HISTORY_S, ProcessMetrics, Sample, SlowRequest
from shardkv.transport.channel import Channel
from shardkv.wire.hello import Identity, TlsError
from shardkv.wire.messages import NOTHING, Op

CACHE_S = 1.0
PROCESS_TIMEOUT_S = 1.0
METADATA_TIMEOUT_S = 4.0
"""A metadata process may itself wait 2 seconds for its store, and then one for a silent node."""

Target = tuple[str, str, str]
"""The role, name and address of a process."""


@dataclass(frozen=True)
class ProcessState:
    """A process of the cluster, and its answer."""

    role: str
    name: str
    address: str
    up: bool = False
    problem: str = ""
    metrics: ProcessMetrics | None = None
    """None: it is silent, is a member of etcd, or does not give its metrics to this process."""
    history: list[Sample] = field(default_factory=list)
    slow: list[SlowRequest] = field(default_factory=list)
    """`history` and `slow` are kept while the process is silent."""


@dataclass(frozen=True)
class ClusterSample:
    """The cluster at one moment."""

    at_ms: int
    processes: list[ProcessState]
    status: Status | None
    shards: list[Shard]
    problem: str = ""
    """Why no metadata process answered. `status` and `shards` are then the last known ones."""


class Collector:
    """Collects snapshots of the cluster that has routers or metadata processes at `addresses`."""

    def __init__(self, addresses: Sequence[str], me: Identity) -> None:
        self._me = me
        self._entry = Channel(addresses, me=lambda: self._me)
        self._entry.start()
        self._channels: dict[Target, Channel] = {}
        self._last = ClusterSample(0, [], None, [])
        self.serves_all_accounts: bool | None = None
        """Whether the routers let every account in without a login, as of the last snapshot that reached one."""
        self._fresh_until = 0.0
        self._lock = asyncio.Lock()

    async def snapshot(self) -> ClusterSample:
        """Return a snapshot that is at most CACHE_S old."""
        async with self._lock:
            if monotonic() >= self._fresh_until:
                self._last = await self._collect()
                self._fresh_until = monotonic() + CACHE_S
            return self._last

    @property
    def requires_users(self) -> bool:
        """Whether any process that has answered requires users."""
        return any(one.remote and one.remote.requires_users for one in (self._entry, *self._channels.values()))

    async def close(self) -> None:
        await asyncio.gather(*(channel.close() for channel in (self._entry, *self._channels.values())))

    async def _collect(self) -> ClusterSample:
        (status, problem), (shards, _), states = await asyncio.gather(
            self.query("status", Status), self.query("shards", list[Shard]), self._ask_all([*self._channels])
        )
        members = [
            ProcessState(each.role, each.name, each.address, each.state == "serving", each.problem)
            for each in (status.processes if status is not None else ())
            if each.role == "etcd"
        ]
        status = status or self._last.status
        targets = _targets_of(status) if status is not None else []
        for gone in self._channels.keys() - targets:
            await self._channels.pop(gone).close()
        states |= await self._ask_all([target for target in targets if target not in states])
        processes = [*(states[target] for target in targets), *members]
        routers = [channel for (role, _, _), channel in self._channels.items() if role == "router"]
        if hellos := [each.remote for each in routers if each.connected and each.remote]:
            self.serves_all_accounts = all(hello.serves_all_accounts for hello in hellos)
        shards = self._last.shards if shards is None else shards
        return ClusterSample(time_ns() // 1_000_000, processes, status, shards, problem)

    async def query[T](self, verb: str, kind: type[T]) -> tuple[T | None, str]:
        """Return the result of an admin query, or None and the reason."""
        try:
            payload = await self._metadata_channel().call(Op.META_ADMIN, {"verb": verb}, timeout_s=METADATA_TIMEOUT_S)
        except ShardKVError as error:
            return None, error.message
        fields = msgspec.msgpack.decode(payload, type=dict[str, msgspec.Raw])
        return msgspec.msgpack.decode(fields[verb], type=kind), ""

    def _metadata_channel(self) -> Channel:
        """Prefer a metadata process that answered last time: the router that was given may be the one that fails."""
        for process in self._last.processes:
            channel = self._channels.get(("meta", process.name, process.address))
            if channel is not None and channel.connected and process.metrics is not None:
                return channel
        return self._entry

    def _me_in_cluster(self) -> Identity:
        """The processes of a new cluster may have the same names and addresses."""
        return replace(self._me, cluster_id=self._me.bond.cluster_id) if self._me.bond else self._me

    async def _ask_all(self, targets: list[Target]) -> dict[Target, ProcessState]:
        return dict(zip(targets, await asyncio.gather(*map(self._ask, targets)), strict=True))

    async def _ask(self, target: Target) -> ProcessState:
        role, name, address = target
        if target not in self._channels:
            self._channels[target] = Channel([address], me=self._me_in_cluster, expected=Identity(role, name))
            self._channels[target].start()
        channel, state = self._channels[target], ProcessState(*target)
        for before in self._last.processes:
            if (before.role, before.name) == (role, name):
                state = replace(state, history=before.history, slow=before.slow)
        try:
            payload = await channel.call(Op.METRICS, NOTHING, timeout_s=PROCESS_TIMEOUT_S)
        except DeadlineExceeded:
            return replace(state, problem="It is frozen, overloaded or cut off from the network.")
        except TlsError as error:
            return replace(state, problem=error.message)
        except AuthError:
            return replace(state, up=True, problem="Its metrics need the cluster's secret; pass --secret-file.")
        except ShardKVError as error:
            return replace(state, problem=error.message)
        metrics = msgspec.msgpack.decode(payload, type=ProcessMetrics)
        oldest_ms = time_ns() // 1_000_000 - HISTORY_S * 1000
        earlier_starts = [sample for sample in state.history if oldest_ms < sample.to_ms < metrics.started_ms]
        return replace(state, up=True, metrics=metrics, history=earlier_starts + metrics.history, slow=metrics.slow)


def _targets_of(status: Status) -> list[Target]:
    """Return the processes that should answer: nodes, routers, then metadata processes."""
    nodes = [("node", node.name, node.address) for node in status.nodes if node.address and node.wish != "removed"]
    return nodes + [
        (role, each.name, each.address) for role in ("router", "meta") for each in status.processes if each.role == role
    ]
