"""Returns the cluster of an unfinished adoption to `cluster up`.

Invariants: the embedded store opens again only once etcd can no longer get a complete copy of it. After an
interruption, both `host uninstall` and `host up` can continue.
"""

import asyncio
from contextlib import aclosing
from pathlib import Path

from msgspec.structs import replace

from shardkv.errors import ShardKVError
from shardkv.host import services
from shardkv.host.adoption import etcd_of
from shardkv.host.layout import HostRecord, OldCluster
from shardkv.host.machine import Machine
from shardkv.host.old_cluster import as_user
from shardkv.launcher import handover
from shardkv.launcher.plan import META
from shardkv.launcher.running_cluster import stop_processes
from shardkv.launcher.state import ClusterPaths, is_adopted
from shardkv.servers.metadata import sqlite_store
from shardkv.servers.metadata.store import StoreSpec, open_store
from shardkv.topology.documents import ROUTERS
from shardkv.transport.old_access import OWNER_FILE
from shardkv.wire.messages import MetaPut

_MOVED = "The metadata has already moved to etcd."


def roll_back_adoption(machine: Machine, host: HostRecord, old: OldCluster) -> str:
    """Undo the adoption, as far as the stage `prepared`. Return why that is impossible, or an empty string."""
    if old.stage == "prepared":
        return ""
    paths = ClusterPaths(old.directory)
    if obstacle := _reopen_store(machine, host, old, paths.data_of(META)):
        return obstacle
    machine.record(replace(host, old=replace(old, stage="processes")))
    services.change_launcher(machine, old, "stop")
    for group in (host.router_services, old.services.keys() - {f"old-{META}"}, old.services):
        services.stop(machine, group)
    services.uninstall(machine, [*host.router_services, *old.services])
    with as_user(old.user, old.group):
        is_closed = is_adopted(paths.cluster_file)
    if is_closed and machine.will(f"stop the cluster in {old.directory}, and open it to `cluster up`"):
        stop_processes(paths, handover.STOP_GRACE_S)
        with as_user(old.user, old.group):
            asyncio.run(_forget_routers(paths.data_of(META)))
            Path(old.sockets, OWNER_FILE).unlink(missing_ok=True)
            handover.unmark_adopted(paths)
    services.change_launcher(machine, old, "enable", "--now")
    machine.record(replace(host, old=replace(old, stage="prepared")))
    return ""


def _reopen_store(machine: Machine, host: HostRecord, old: OldCluster, directory: Path) -> str:
    if old.stage == "data":
        return _MOVED
    with as_user(old.user, old.group):
        state = sqlite_store.retirement(directory)
    if state == "open":
        return ""
    if state != "retired":
        return _MOVED if state == "emptied" else f"{directory} is missing. Its disk may not be mounted."
    try:
        if not asyncio.run(_cancel_copy(host, dry_run=machine.dry_run)):
            return _MOVED
    except ShardKVError as error:
        return f"The metadata may have moved to etcd, which needs most peers to run. {error.message}"
    if machine.will("open the embedded metadata store again"):
        with as_user(old.user, old.group):
            sqlite_store.reinstate(directory)
    return ""


async def _cancel_copy(host: HostRecord, *, dry_run: bool) -> bool:
    """Return whether etcd has no cluster. The last request of a killed command then cannot complete one either."""
    async with aclosing(etcd_of(host)) as etcd:
        return await etcd.cluster_value() is None if dry_run else (await etcd.begin_restore()).succeeded


async def _forget_routers(directory: Path) -> None:
    """The status would miss those of systemd forever. Those of the launcher register at their start."""
    async with open_store(StoreSpec(), directory) as store:
        routers = await store.read(ROUTERS)
        await store.txn([], [MetaPut(entry.key, None) for entry in routers.entries])
