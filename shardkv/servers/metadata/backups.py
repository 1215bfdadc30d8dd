"""The admin commands with which `shardkv backup` reads the metadata, records a backup, and restores documents."""

from typing import Any

import msgspec

from shardkv.control.commands.commands import CommandResult, parse_arguments
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.drops import unfinished_drops
from shardkv.errors import InvalidArgument
from shardkv.servers.metadata.monitoring import last_backup
from shardkv.servers.metadata.store import StoreView
from shardkv.topology.documents import (
    CLUSTER_KEY,
    CONTROLLER_SETTINGS,
    FOLLOWED_KEY,
    JOBS,
    KEYSPACES,
    LAST_BACKUP_KEY,
    NODES,
    ROLE_KEY,
    SHARD_ID_COUNTER,
    SHARD_IDS_KEY,
    SHARDS,
    USERS,
    WANTED,
    FollowedDocument,
    LastBackupDocument,
    decode_document,
    encode_document,
)
from shardkv.wire.messages import MetaCompare, MetaPut, MetaTxn

_VIEWED = (
    CLUSTER_KEY,
    CONTROLLER_SETTINGS,
    KEYSPACES,
    NODES,
    ROLE_KEY,
    SHARD_ID_COUNTER,
    SHARD_IDS_KEY,
    SHARDS,
    USERS,
    WANTED,
)


class _Document(msgspec.Struct, forbid_unknown_fields=True):
    key: str
    value: bytes


def backup_view(view: StoreView, *, only_nodes: bool = False) -> dict[str, Any]:
    """Return the revision, and the entries that a backup or restore needs, as they are stored."""
    if only_nodes:
        nodes = [(entry.key, entry.value, entry.revision) for entry in view.entries(NODES)]
        return {"backup_view": (view.topology.revision, nodes)}
    drops = {f"{JOBS}{job.id}" for job in unfinished_drops(view.topology)}  # `backup follow` awaits their end
    viewed = (entry for entry in view.entries() if entry.key.startswith(_VIEWED) or entry.key in drops)
    entries = [(entry.key, entry.value, entry.revision) for entry in viewed]
    return {"backup_view": (view.topology.revision, entries)}


def backup_done(view: StoreView, cluster: ClusterState, arguments: dict[str, Any], wall_ms: int) -> CommandResult:
    """Record a backup for monitoring, unless a newer one is known."""
    new, known = parse_arguments(LastBackupDocument, arguments), last_backup(view)
    if known is not None and new.id == known.id and not new.taken_ms:  # its manifest is damaged
        new = msgspec.structs.replace(new, taken_ms=known.taken_ms)
    if known is not None and new.taken_ms < known.taken_ms <= wall_ms:
        return MetaTxn([], []), {}
    return _put(view, LAST_BACKUP_KEY, encode_document(new)), {}


def follow_done(view: StoreView, cluster: ClusterState, arguments: dict[str, Any], wall_ms: int) -> CommandResult:
    """Record a moment that `backup follow` has stored, for monitoring."""
    followed = encode_document(parse_arguments(FollowedDocument, arguments))
    return _put(view, FOLLOWED_KEY, followed), {}


def follow_ended(view: StoreView, cluster: ClusterState, arguments: dict[str, Any], wall_ms: int) -> CommandResult:
    """Forget `backup follow`, so that monitoring no longer waits for it."""
    return _put(view, FOLLOWED_KEY, None), {}


def restore_document(view: StoreView, cluster: ClusterState, arguments: dict[str, Any], wall_ms: int) -> CommandResult:
    """Replace the settings, or add a user that does not exist."""
    document = parse_arguments(_Document, arguments)
    if document.key != CONTROLLER_SETTINGS and not (document.key.startswith(USERS) and document.key != USERS):
        raise InvalidArgument(f"A restore cannot write the document {document.key!r}.")
    try:
        msgspec.msgpack.decode(document.value, type=dict)
        decode_document(document.key, document.value)
    except msgspec.MsgspecError as error:
        raise InvalidArgument(f"The document {document.key!r} is invalid: {error}.") from None
    if document.key != CONTROLLER_SETTINGS and _revision(view, document.key):
        return MetaTxn([], []), {"written": False}
    return _put(view, document.key, document.value), {"written": True}


def _revision(view: StoreView, key: str) -> int:
    entry = view.get(key)
    return entry.revision if entry is not None and entry.value is not None else 0


def _put(view: StoreView, key: str, value: bytes | None) -> MetaTxn:
    return MetaTxn([MetaCompare(key, _revision(view, key))], [MetaPut(key, value)])
