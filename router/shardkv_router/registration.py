"""Registration of a router in the metadata store."""

import os

import msgspec

from shardkv import __version__
from shardkv.errors import DeadlineExceeded, OutcomeUnknown, StorageError, UnavailableError
from shardkv.servers.metadata.client import MetaClient
from shardkv.topology.documents import MACHINE_VARIABLE, ROUTERS, RouterDocument, encode_document
from shardkv.transport.loop import Backoff
from shardkv.wire.messages import MetaCompare, MetaPut


async def register_router(client: MetaClient, document: RouterDocument) -> int:
    """Register the address and version of a router; retry until the metadata store is available.

    The newest start replaces earlier ones, since a router has no data. Returns the revision for `sign_off_router`.
    Raises ClusterMismatch, VersionMismatch.
    """
    document = msgspec.structs.replace(document, version=__version__, machine=os.environ.get(MACHINE_VARIABLE, ""))
    backoff = Backoff()
    while True:
        try:
            reply = await client.txn([], [MetaPut(f"{ROUTERS}{document.name}", encode_document(document))])
        except UnavailableError, DeadlineExceeded, OutcomeUnknown, StorageError:
            await backoff.pause()
        else:
            return reply.revision


async def sign_off_router(client: MetaClient, name: str, revision: int, *, timeout_s: float) -> None:
    """Remove the address of a router, unless a later start has replaced it. Raises ShardKVError."""
    key = f"{ROUTERS}{name}"
    await client.txn([MetaCompare(key, revision)], [MetaPut(key, None)], timeout_s=timeout_s)
