"""Registration of nodes in the metadata store.

The incarnation of a node, which counts its starts, is stored in its directory and in the metadata store. The node
increments it durably in the directory *before* it calls `register_node`. So if the store has a higher one, the
directory is an old copy and must not serve. An old copy that is restarted often enough would overtake the store, so
each start also has a random id (`is_newest_directory`).

Invariant: a start is registered by compare-and-set on the document it replaces. If the outcome of a transaction is
unknown, the next transaction on the same key resolves it. A read that shows the old document does not.
"""

import logging
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from shardkv.control.recovery.terms import highest_term
from shardkv.control.shards.node_steps import is_newest_directory
from shardkv.control.shards.replicas import copies_of
from shardkv.errors import DeadlineExceeded, OutcomeUnknown, StorageError, StoreMismatch, UnavailableError
from shardkv.servers.metadata.client import MetaClient
from shardkv.servers.metadata.replacement import check_replacement, is_in_sync_elsewhere
from shardkv.topology.documents import NODES, TERM_COUNTER, NodeDocument, decode_document, encode_document
from shardkv.topology.remedies import Step, advice, advised, refusal
from shardkv.topology.start_history import earlier_starts
from shardkv.topology.view import Topology
from shardkv.transport.loop import Backoff
from shardkv.wire.hello import Identity
from shardkv.wire.messages import MetaCompare, MetaPut

log = logging.getLogger(__name__)

_RETRIED_ERRORS = (UnavailableError, DeadlineExceeded, OutcomeUnknown, StorageError)


async def register_node(
    client: MetaClient,
    document: NodeDocument,
    start_ids: Sequence[str] = (),
    *,
    empty: Callable[[], Identity] | None = None,
) -> None:
    """Register this start of a node; retry until the metadata store is available.

    `document.incarnation` must be one above that of the last start. `start_ids`: the ids of all starts since the last
    one known to be registered, including that. Both must already be durable in the node's directory.
    `empty`: the identity of the node, if its directory is new; it may then replace a lost one (replacement.py).

    Raises StoreMismatch if the store has another directory under this name, or a later start of this one;
    ClusterMismatch, VersionMismatch.
    """
    key = f"{NODES}{document.name}"
    backoff, logged = Backoff(), ""
    while True:
        try:
            registered, revision = await _registered(client, key)
            known = registered if isinstance(registered, NodeDocument) else None
            if known is not None and replace(known, earlier_starts=None) == document:
                return
            compares = [MetaCompare(key, revision)]
            if isinstance(registered, NodeDocument):
                is_new = registered.store_id != document.store_id and registered.incarnation < document.incarnation
                if empty is not None and is_new and _is_replaceable(topology := await _topology(client), document.name):
                    compares += await check_replacement(topology, document.name, empty)
                else:
                    await _check_directory(client, registered, document, start_ids)
            stored = replace(document, earlier_starts=earlier_starts(document, start_ids, known, revision))
            reply = await client.txn(compares, [MetaPut(key, encode_document(stored))])
            if reply.applied:
                return
        except StoreMismatch:
            raise
        except _RETRIED_ERRORS as error:
            if error.message != logged:
                logged = error.message
                log.warning("registration_delayed reason=%r", logged)
            await backoff.pause()


async def registered_incarnation(client: MetaClient, name: str) -> int:
    """Return the last registered start of a node, or 0; retry until the metadata store is available."""
    backoff = Backoff()
    while True:
        try:
            registered, _ = await _registered(client, f"{NODES}{name}")
            return registered.incarnation if isinstance(registered, NodeDocument) else 0
        except _RETRIED_ERRORS:
            await backoff.pause()


async def term_in_use(client: MetaClient) -> int:
    """Return the highest store term that is registered or granted; retry until the metadata store is available."""
    backoff = Backoff()
    while True:
        try:
            return max([highest_term(await _topology(client, prefix)) for prefix in (NODES, TERM_COUNTER)])
        except _RETRIED_ERRORS:
            await backoff.pause()


async def _topology(client: MetaClient, prefix: str = "") -> Topology:
    found = await client.read(prefix)
    return Topology().with_entries(found.revision, [(each.key, each.value, each.revision) for each in found.entries])


def _is_replaceable(topology: Topology, name: str) -> bool:
    """Whether the cluster has replicas, or the node has no shards left after a restore or an accepted loss."""
    has_data = any(not shard.dropped for shard in topology.shards.held_by(name))
    if not has_data and any(shard.term_min for shard in topology.shards.values()):
        return True
    if any(copies_of(shard) > 1 for shard in topology.shards.held_by(name)):  # its keyspace may be set to 1 already
        return True
    is_default = topology.cluster is not None and topology.cluster.replicas > 1
    return is_default or any(keyspace.replicas > 1 for keyspace in topology.keyspace_documents.values())


async def _registered(client: MetaClient, key: str) -> tuple[object, int]:
    """The document under `key` and its revision; (None, 0) if there is none."""
    for entry in (await client.read(key)).entries:
        if entry.key == key and entry.value is not None:
            return decode_document(key, entry.value), entry.revision
    return None, 0


async def _check_directory(
    client: MetaClient, registered: NodeDocument, document: NodeDocument, start_ids: Sequence[str]
) -> None:
    """Refuse any directory but the registered one. If other nodes have all its data, advise no loss of data."""
    try:
        _check_same_directory(registered, document, start_ids)
    except StoreMismatch as error:
        topology, names = await _topology(client), [document.name]
        if _is_replaceable(topology, document.name) and is_in_sync_elsewhere(topology, document.name):
            # A later start than the registered one is also what outdated metadata looks like.
            is_later = registered.store_id == document.store_id and registered.incarnation < document.incarnation
            advised(
                error,
                (Step("start", names), " on the data directory that it last used. "),
                ("If the metadata store is the old copy, ", Step("rebuild"), " on its directory. ") if is_later else (),
                ("Otherwise move this directory aside, and ", Step("wipe_directory", names)),
                ": all its shards are in sync on other nodes, and it fetches them from there.",
            )
        raise


def _check_same_directory(registered: NodeDocument, document: NodeDocument, start_ids: Sequence[str]) -> None:
    start = advice(Step("start", [document.name]), " on the data directory that it last used.")
    without_original = advice(
        " If that is lost, `shardkv cluster status` shows whether other nodes have its data. If they do not, continue ",
        ("from this copy: ", Step("rebuild", [document.name], destroys_only_copy=True), "."),
    )
    if registered.store_id != document.store_id:
        raise refusal(
            StoreMismatch,
            f"{document.name} is registered with store {registered.store_id}; this directory has store "
            f"{document.store_id}.",
            (start, " An empty one cannot replace it. If that is lost, "),
            Step("recover", [document.name], destroys_only_copy=True),
            (", or ", Step("remove_node", [document.name]), " if it has no shards."),
        )
    if registered.incarnation >= document.incarnation:
        raise refusal(
            StoreMismatch,
            f"This directory of {document.name} is an old copy: it knows nothing of start "
            f"{registered.incarnation} of the node, which is registered.",
            (start, without_original),
        )
    if not is_newest_directory(registered, document.store_id, start_ids):
        raise refusal(
            StoreMismatch,
            f"The directory of {document.name} and the metadata store do not match: start {registered.incarnation}, "
            "the last one in the metadata store, is not among the latest starts in the directory. One of them is an "
            "old copy.",
            ("If it is the node's directory, ", Step("start", [document.name]), " on the one that it last used."),
            without_original,
            (" If it is the metadata store, ", Step("rebuild"), " on its data directory."),
        )
