"""Tells the nodes which changes `follow` has stored, so that they can free them (F9 in follow.py)."""

import hashlib
import os
import socket
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

from shardkv.backup.cluster import STEP_TIMEOUT_S, Cluster
from shardkv.backup.consistent_snapshot import connect
from shardkv.backup.location.changes_format import FOLLOW_LOCK
from shardkv.backup.location.format import ENCRYPTED
from shardkv.backup.location.s3_address import S3Address
from shardkv.backup.location.s3_settings import settings_of
from shardkv.client.core.watch_cursor import WatchCursor
from shardkv.errors import ShardKVError
from shardkv.topology.documents import ShardDocument
from shardkv.topology.view import Topology
from shardkv.wire.frames import route_of
from shardkv.wire.history import Confirmation, ConfirmHistory
from shardkv.wire.messages import Op
from shardkv.wire.watch import Position, has_tokens_like

READER_BYTES = 12
"""A reader is a name of this length, followed by the tag of its location. Releases up to 0.6.0 add no tag."""
TAG_BYTES = 8


class Predecessor(NamedTuple):
    """The last series of a keyspace in a location."""

    series: str
    reader: bytes
    """Empty: 0.4.0 has stored it, without a hold."""


def tag_of(location: str) -> bytes:
    """Return what tells a location from its copies, which have the same contents. Requires: its FOLLOW_LOCK is held.

    A directory is known by its inodes, since its path changes with a rename or a mount, and a copy on another machine
    may have the same one. That of the directory alone would not do: it is the same for the root of each disk.
    """
    identity: object = _place_of(location)
    if not location.startswith("s3://"):
        with suppress(OSError):  # the next access reports it
            paths = [Path(location), *sorted(Path(location).glob(f"{FOLLOW_LOCK}*"))]
            identity = [path.stat().st_ino for path in paths]
    return _as_tag(identity)


def first_tag_of(location: str) -> bytes | None:
    """Return the tag that releases up to 0.8.0 gave an encrypted directory at its first start. None: not one.

    Its plain lock did not exist by then.
    """
    with suppress(OSError):
        return _as_tag([os.stat(path).st_ino for path in (location, f"{location}/{FOLLOW_LOCK}{ENCRYPTED}")])
    return None


def _as_tag(identity: object) -> bytes:
    return hashlib.sha256(repr(identity).encode()).digest()[:TAG_BYTES]


def tagged(reader: bytes, tag: bytes) -> bytes:
    """Return the reader under which the location with this tag continues a series of `reader`."""
    return reader[:READER_BYTES] + tag


def is_foreign(reader: bytes, tag: bytes) -> bool:
    """Return whether a stored reader is known to be that of another location, of which this one is a copy (F11)."""
    return reader[READER_BYTES:] not in (b"", tag)


def _place_of(location: str) -> tuple[str | None, str]:
    """Return the server of a location and its address there, which are the same whichever variables select them."""
    if (address := S3Address.parse(location)) is None:
        return None, location
    return settings_of(address, os.environ).config.get("endpoint"), str(address._replace(name=""))


def reader_of(location: str, predecessor: Predecessor | None = None) -> bytes:
    """Return the name, without its tag, under which the nodes keep changes for a location that starts a series.

    It is the same at each start, so that a `follow` that fails again and again leaves only one hold behind. With a
    predecessor, that is so even under changing host names, as in Kubernetes. Two locations must not share it, or each
    would free what the other has not stored yet. So it never adopts the reader of a location that was copied here.
    """
    place = _place_of(location)

    def named(origin: str) -> bytes:
        return hashlib.sha256(repr((origin, *place)).encode()).digest()[:READER_BYTES]

    own = named(socket.gethostname())
    return own if predecessor is None or predecessor.reader[:READER_BYTES] in (own, b"") else named(predecessor.series)


def end_holds(cluster: Cluster, readers: Mapping[str, bytes]) -> None:
    """End the holds of a reader in each keyspace."""
    topology = cluster.topology()
    with ExitStack() as stack:
        names = [name for name, reader in readers.items() if reader and name in topology.keyspaces]
        for link, shards in connect(cluster, topology, names, stack).items():
            ended = [(route_of(shard.id, shard.epoch), readers[shard.keyspace]) for shard in shards]
            link.call(Op.CONFIRM_HISTORY, ConfirmHistory([], ended))


def end_own_holds(cluster: Cluster, stored: Mapping[str, bytes], tag: bytes) -> None:
    """End the holds of the location with this tag, given its stored readers."""
    untagged = {name: reader for name, reader in stored.items() if len(reader) == READER_BYTES}
    if untagged:
        end_holds(cluster, untagged)
    end_holds(cluster, {name: tagged(reader, tag) for name, reader in stored.items() if reader})


def confirm(cluster: Cluster, topology: Topology, stored: Mapping[str, WatchCursor]) -> None:
    """Confirm the stored cursor of each keyspace. A node that misses it only keeps more until the next time."""
    by_node: dict[str, list[Confirmation]] = defaultdict(list)
    for keyspace in stored.keys() & topology.keyspaces.keys():
        cursor, shards = stored[keyspace], topology.keyspaces[keyspace].shards
        if shards and not has_tokens_like(cursor.parts[0], shards[0].start):  # the keyspace was replaced
            continue
        for shard, position in _oldest_positions(shards, cursor):
            by_node[shard.node].append((route_of(shard.id, shard.epoch), cursor.reader, position))
    for name, confirmations in sorted(by_node.items()):
        if name in topology.nodes:
            with suppress(ShardKVError), closing(cluster.link(topology, name)) as link:
                link.call(Op.CONFIRM_HISTORY, ConfirmHistory(sorted(confirmations)), timeout_s=STEP_TIMEOUT_S)


def _oldest_positions(shards: list[ShardDocument], cursor: WatchCursor) -> Iterator[tuple[ShardDocument, Position]]:
    """Yield each shard with the position from which the cursor reads it. After a merge, it has several parts there."""
    lows = [part.low for part in cursor.parts]
    for shard in shards:
        first = bisect_right(lows, shard.start) - 1  # type: ignore[type-var]
        stop = len(lows) if shard.stop is None else bisect_left(lows, shard.stop)  # type: ignore[type-var]
        yield shard, min(part.position or (0, 0) for part in cursor.parts[first:stop])
