"""Gives a standby the users, caches and maximum sizes of its source. Its settings and replicas are its own."""

from typing import Any

from shardkv.backup.consistent_snapshot import caches_of
from shardkv.standby.positions import Positions
from shardkv.standby.writer import SoleWriter
from shardkv.topology.documents import KeyspaceDocument, SizeLimit
from shardkv.topology.role_changes import set_users
from shardkv.topology.view import Topology


def defined_by(documents: dict[str, bytes] | None) -> Topology:
    """Return the users and caches of a restore point."""
    return Topology().with_entries(0, (documents or {}).items())


def copy_users(writer: SoleWriter, own: Topology, source: Topology) -> None:
    """Users that the source has never had stay. The role names the others, since it outlasts a rehearsal."""
    names = sorted({*writer.role.users, *source.users})
    if names != writer.role.users:  # first, or after a crash a new user would count as one of the standby
        writer.change_role(lambda role: set_users(role, names))
    for name in names:
        if own.users.get(name) != source.users.get(name):
            writer.cluster.change("copy_user", name=name, user=source.users.get(name))
    if names != sorted(source.users):
        writer.change_role(lambda role: set_users(role, sorted(source.users)))


def copy_caches(writer: SoleWriter, own: Topology, source: Topology, positions: Positions) -> None:
    """Keep an empty cache for each that the source leaves out. Those from before a switch have outdated keys."""
    wanted = source.keyspace_documents
    positions.caches = [name for name in positions.caches if name in wanted and name in own.keyspace_documents]
    for name in caches_of(own):
        if name in positions.caches:
            copy_limit(writer, own, wanted[name])
        elif name not in positions.keyspaces:
            writer.drop_keyspace(name)
    for name, cache in wanted.items():
        if name not in own.keyspace_documents:
            shape = {"partition": cache.partition, "shards": cache.shards or 1}
            writer.cluster.change("create_keyspace", name=name, **shape, **_size_arguments(cache.limit))
            positions.caches.append(name)


def copy_limit(writer: SoleWriter, own: Topology, keyspace: KeyspaceDocument) -> None:
    """The nodes apply it only after a promotion."""
    if own.keyspace_documents[keyspace.name].limit != keyspace.limit:
        writer.cluster.change("set_size", keyspace=keyspace.name, **_size_arguments(keyspace.limit))
        if _has_owners(keyspace) != _has_owners(own.keyspace_documents[keyspace.name]):
            writer.cluster.change("mark_cache", keyspace=keyspace.name, has_owners=_has_owners(keyspace))


def _has_owners(keyspace: KeyspaceDocument) -> bool:
    return keyspace.is_cache and not keyspace.is_left_out


def _size_arguments(limit: SizeLimit | None) -> dict[str, Any]:
    if limit is None:
        return {"max_bytes": 0}
    return {"max_bytes": limit.max_bytes, "when_full": "evict" if limit.evicts else "refuse", "cache": limit.is_cache}
