"""The registered addresses of the metadata processes, in the metadata store itself."""

import asyncio
import os
from contextlib import suppress

import msgspec

from shardkv.errors import DiskFull, OutcomeUnknown, ShardKVError, UnavailableError
from shardkv.servers.metadata.store import MetaStore, StoreView
from shardkv.topology.documents import FEATURES, MACHINE_VARIABLE, METAS, MetaDocument, encode_document
from shardkv.transport.loop import Backoff
from shardkv.version import __version__
from shardkv.wire.messages import MetaCompare, MetaPut

REMOVE_TIMEOUT_S = 0.5


class MetaRegistration:
    """The address of a metadata process, for the status and for operators who start nodes or routers elsewhere.

    It stays in the store after the process has stopped, until `remove` or `shardkv cluster forget`.
    """

    def __init__(self, store: MetaStore, name: str) -> None:
        self._store = store
        self._key = f"{METAS}{name}"
        self._revision: int | None = None

    async def register(
        self, address: str, *, zone: str = "", etcd_zones: dict[str, str] | None = None, by_host_up: bool = False
    ) -> None:
        """Register the process; retry until the store is available. Raises StorageError."""
        document = MetaDocument(
            address,
            FEATURES,
            version=__version__,
            zone=zone,
            etcd_zones=etcd_zones or {},
            by_host_up=by_host_up,
            machine=os.environ.get(MACHINE_VARIABLE, ""),
        )
        put = MetaPut(self._key, encode_document(document))
        backoff = Backoff()
        while self._revision is None:
            try:
                self._revision = (await self._store.txn([], [put])).revision
            except UnavailableError, OutcomeUnknown, DiskFull:
                await backoff.pause()

    async def remove(self) -> None:
        """Remove the entry, unless a later start has replaced it. If the store is unavailable, the entry stays."""
        if self._revision is None:
            return
        with suppress(ShardKVError, TimeoutError):
            async with asyncio.timeout(REMOVE_TIMEOUT_S):
                await self._store.txn([MetaCompare(self._key, self._revision)], [MetaPut(self._key, None)])


def registered_version(view: StoreView, key: str) -> str:
    """Return the version of shardkv of a metadata process or router. The documents of 0.1.0 have none."""
    entry = view.get(key)
    return str(msgspec.msgpack.decode(entry.value).get("version", "0.1.0")) if entry and entry.value else ""


def registered_metas(view: StoreView) -> dict[str, str]:
    """Return the registered addresses by name, sorted by name."""
    return {name: meta.address for name, meta in sorted(view.topology.metas.items())}
