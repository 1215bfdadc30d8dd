"""What a metadata process or a router gathers for monitoring: slow requests, refused scripts, and the last backup."""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from shardkv.base.data_directory import LAUNCHER_LOCK, is_locked
from shardkv.base.units import counted
from shardkv.control.status.launcher_status import LauncherReport
from shardkv.control.status.old_access_uses import OldAccessReport, combined
from shardkv.control.status.slow_nodes import slow_nodes
from shardkv.errors import ShardKVError, UnknownOperation
from shardkv.metrics import ProcessMetrics, SlowRequest, SlowRequests
from shardkv.topology.documents import FOLLOWED_KEY, LAST_BACKUP_KEY, FollowedDocument, LastBackupDocument
from shardkv.topology.view import Topology
from shardkv.transport.single_call import call_once
from shardkv.wire.hello import Identity
from shardkv.wire.messages import NOTHING, Op
from shardkv.wire.redis import SCRIPTS_OFF_ADVICE, RedisRequest, RedisTotals
lazy from shardkv.servers.metadata.store import StoreView

ANSWER_TIMEOUT_S = 3.0
"""Longer than for a status, because the slowest process has the most to tell."""


async def ask_servers[T](
    topology: Topology, me: Callable[[], Identity], op: Op, message: object, kind: type[T], *, omits_self: bool = False
) -> tuple[dict[Identity, T], dict[str, str]]:
    """Ask all nodes and routers at once. Returns their answers, and by name why the others have given none."""
    answers: dict[Identity, T] = {}
    silent: dict[str, str] = {}

    async def ask(process: Identity, address: str) -> None:
        if omits_self and (process.role, process.name) == (me().role, me().name):
            return
        try:
            payload = await call_once(process, address, op, message, me=me, timeout_s=ANSWER_TIMEOUT_S)
            answers[process] = msgspec.msgpack.decode(payload, type=kind)
        except UnknownOperation:
            silent[process.name] = "It runs an earlier release. Upgrade it."
        except ShardKVError as error:
            silent[process.name] = error.message

    await asyncio.gather(
        *(ask(Identity("node", name), node.address) for name, node in topology.members.items() if node.address),
        *(ask(Identity("router", name), router.address) for name, router in topology.routers.items()),
    )
    return answers, silent


async def slow_requests(topology: Topology, me: Callable[[], Identity], *, with_keys: bool = False) -> SlowRequests:
    """Combine the slow requests of all nodes and routers. `with_keys`: with their ranges, whoever may read those."""
    asking = ask_servers(topology, me, Op.METRICS, NOTHING, ProcessMetrics)
    keyed: dict[Identity, list[SlowRequest]] = {}
    if with_keys:
        asking_keys = ask_servers(topology, me, Op.OWN_SLOW, NOTHING, list[SlowRequest])
        (answers, silent), (keyed, _) = await asyncio.gather(asking, asking_keys)
    else:
        answers, silent = await asking
    requests = [request for process, answer in answers.items() for request in keyed.get(process, answer.slow)]
    latencies = {process.name: answer.latency for process, answer in answers.items() if process.role == "node"}
    return SlowRequests(sorted(requests, key=lambda request: -request.at_ms), slow_nodes(latencies), silent)


async def refused_scripts(topology: Topology, me: Callable[[], Identity], timeout_s: float) -> dict[str, int]:
    """Return how many scripts each router has refused. Omits those with none, and those that do not answer."""

    async def ask(name: str, address: str) -> int:
        router = Identity("router", name)
        try:
            payload = await call_once(router, address, Op.REDIS, RedisRequest("totals"), me=me, timeout_s=timeout_s)
            return RedisTotals.decode(payload).refused_scripts
        except ShardKVError:
            return 0

    names = sorted(topology.routers)
    counts = await asyncio.gather(*(ask(name, topology.routers[name].address) for name in names))
    return {name: count for name, count in zip(names, counts, strict=True) if count}


async def old_access_report(topology: Topology, me: Callable[[], Identity], timeout_s: float) -> OldAccessReport | None:
    """Return who has used the access from before an adoption; None: no router offers one."""

    async def ask(name: str, address: str) -> OldAccessReport:
        try:
            reply = await call_once(Identity("router", name), address, Op.METRICS, NOTHING, me=me, timeout_s=timeout_s)
        except ShardKVError:
            return OldAccessReport()
        details = msgspec.msgpack.decode(reply, type=ProcessMetrics).details
        return msgspec.convert(details.get("old_access", {}), OldAccessReport)

    calls = [ask(name, router.address) for name, router in topology.routers.items() if router.old_access]
    return combined(await asyncio.gather(*calls)) if calls else None


def script_warnings(refused: dict[str, int]) -> list[str]:
    if not refused:
        return []
    return [f"{', '.join(refused)} refused {counted(sum(refused.values()), 'Lua script')}. {SCRIPTS_OFF_ADVICE}"]


def launcher_report(data_dir: Path | None) -> LauncherReport | None:
    """Return the state of the launcher; None unless `cluster up` runs the metadata process in `data_dir`.

    launcher/state.py describes the files. During an adoption, the launcher ends on purpose.
    """
    lock = data_dir and data_dir.parent / LAUNCHER_LOCK
    if lock is None or not os.path.exists(lock) or os.path.exists(lock.with_name("adopted.json")):
        return None
    if not is_locked(lock):
        return LauncherReport(is_running=False)
    with suppress(OSError, msgspec.MsgspecError):  # the launcher itself reports trouble with this file
        return msgspec.json.decode(lock.with_name("processes.json").read_bytes(), type=LauncherReport)
    return LauncherReport()


def last_backup(view: StoreView) -> LastBackupDocument | None:
    """Return the record of the newest backup, if there is one."""
    entry = view.get(LAST_BACKUP_KEY)
    return msgspec.msgpack.decode(entry.value, type=LastBackupDocument) if entry is not None and entry.value else None


def last_followed(view: StoreView) -> FollowedDocument | None:
    """Return the last report of `backup follow`, if there is one."""
    entry = view.get(FOLLOWED_KEY)
    return msgspec.msgpack.decode(entry.value, type=FollowedDocument) if entry is not None and entry.value else None
