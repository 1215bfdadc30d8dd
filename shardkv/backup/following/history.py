"""Lists and frees the history that the nodes keep for watches, such as those of a `follow` that has ended."""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from functools import partial

import msgspec
from msgspec.structs import replace

from shardkv.backup.cluster import Cluster
from shardkv.backup.consistent_snapshot import caches_of, connect, saved_keyspaces
from shardkv.backup.following.retention_holds import end_own_holds, is_foreign, tag_of
from shardkv.backup.following.series_maintenance import newest_series
from shardkv.backup.following.series_writer import cluster_id_of
from shardkv.backup.location.changes_format import FOLLOW_LOCK
from shardkv.backup.location.repository import Location, open_objects
from shardkv.backup.location.series_parts import last_changes
from shardkv.control.status.recorded_range import RecordedRange
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import FollowedDocument
from shardkv.wire.frames import route_of
from shardkv.wire.history import EndHistory, ListedHistory, ListHistory, RangeName
from shardkv.wire.messages import Op

RANGES_IN_A_CALL = 256


def list_ranges(cluster: Cluster, keyspace: str | None, followed: FollowedDocument | None) -> list[RecordedRange]:
    ranges = cluster.retrying(partial(_list_ranges, cluster, keyspace), lambda error: None)
    of_follow = None if followed is None else _range_of_follow(followed.keep_ms)
    return [replace(each, is_followed=(each.start, each.stop, each.keep_ms) == of_follow) for each in ranges]


def _range_of_follow(keep_ms: int) -> RangeName:
    return b"", None, keep_ms


def _list_ranges(cluster: Cluster, keyspace: str | None) -> list[RecordedRange]:
    found: dict[tuple[str, RangeName], list[tuple[int, int]]] = defaultdict(list)
    with ExitStack() as stack:
        topology = cluster.topology()
        names = sorted(topology.keyspaces) if keyspace is None else [keyspace]
        for link, shards in connect(cluster, topology, names, stack).items():
            for shard in shards:
                answer = link.call(Op.LIST_HISTORY, ListHistory(route_of(shard.id, shard.epoch)))
                for start, stop, keep_ms, until_ms, size in ListedHistory.decode(answer).ranges:
                    found[shard.keyspace, (start, stop, keep_ms)].append((until_ms, size))
    ranges = [_summed_up(*name, of_shards) for name, of_shards in found.items()]
    return sorted(ranges, key=lambda each: (-each.bytes, each.keyspace, each.start, each.id))


def _summed_up(keyspace: str, name: RangeName, of_shards: list[tuple[int, int]]) -> RecordedRange:
    return RecordedRange(
        hashlib.sha256(msgspec.msgpack.encode((keyspace, name))).hexdigest()[:12],
        keyspace,
        *name,
        until_ms=max(until_ms for until_ms, _ in of_shards),
        bytes=sum(size for _, size in of_shards),
        shards=len(of_shards),
    )


def free_ranges(cluster: Cluster, ranges: list[RecordedRange]) -> None:
    by_keyspace: dict[str, list[RangeName]] = defaultdict(list)
    for each in ranges:
        by_keyspace[each.keyspace].append((each.start, each.stop, each.keep_ms))
    _end_ranges(cluster, by_keyspace)


def chosen(ranges: list[RecordedRange], ids: Iterable[str] | None) -> list[RecordedRange]:
    """Return the ranges with these ids, or all. Raises InvalidArgument for an unknown id."""
    if ids is None:
        return ranges
    wanted = {ids} if isinstance(ids, str) else {*ids}
    if unknown := wanted - {each.id for each in ranges}:
        raise InvalidArgument(
            f"No recorded range has the id {min(unknown, key=str)!r}. Nothing was freed.",
            hint="It may have ended. `shardkv cluster history` lists the ids.",
        )
    return [each for each in ranges if each.id in wanted]


def unfollow(cluster: Cluster, keep_ms: int) -> None:
    """`keep_ms`: that of its watches. The report goes last, so that a second run still finds it."""
    topology = cluster.topology()
    names = [*saved_keyspaces(topology), *caches_of(topology)]  # a cache may have been followed before it became one
    _end_ranges(cluster, {name: [_range_of_follow(keep_ms)] for name in names})
    cluster.change("follow_ended")


def unfollow_location(cluster: Cluster, location: Location) -> bool:
    """End the holds of one location, and leave those of others. Raises StoreLocked while its `follow` runs.

    Returns False if it is a copy that was never followed, and so had none.
    """
    objects = open_objects(location, cluster.on_progress)
    cluster_id = cluster_id_of(cluster.topology())
    if not newest_series(last_changes(objects), cluster_id):  # before the lock creates the directory
        hint = "See `shardkv backup list LOCATION`."
        raise InvalidArgument(f"{objects.location} has no changes of this cluster.", hint=hint)
    with objects.locked(FOLLOW_LOCK):
        readers = {name: each.reader for name, each in newest_series(last_changes(objects), cluster_id).items()}
        if not all(readers.values()):
            raise InvalidArgument(
                f"Version 0.4.0 has followed into {objects.location}, so the nodes cannot tell its history apart.",
                hint="Leave out the location, or wait: the nodes free them after twice the `--keep` of that `follow`.",
            )
        tag = tag_of(objects.location)
        cluster.retrying(partial(end_own_holds, cluster, readers, tag), lambda error: None)
        return not all(is_foreign(reader, tag) for reader in readers.values())


def stop_recording(cluster: Cluster, keyspace: str, keep_ms: int) -> None:
    """Let the nodes free the changes of a keyspace that `follow` no longer stores."""
    _end_ranges(cluster, {keyspace: [_range_of_follow(keep_ms)]})


def _end_ranges(cluster: Cluster, by_keyspace: Mapping[str, list[RangeName]]) -> None:
    def attempt() -> None:
        with ExitStack() as stack:
            topology = cluster.topology()
            names = [name for name in by_keyspace if name in topology.keyspaces]
            for link, shards in connect(cluster, topology, names, stack).items():
                for name in names:
                    routes = [route_of(shard.id, shard.epoch) for shard in shards if shard.keyspace == name]
                    for at in range(0, len(by_keyspace[name]) if routes else 0, RANGES_IN_A_CALL):
                        link.call(Op.END_HISTORY, EndHistory(routes, by_keyspace[name][at : at + RANGES_IN_A_CALL]))

    cluster.retrying(attempt, lambda error: None)
