"""The keys and shards that the payload of each call names. `OPERATIONS` says which function describes which call.

Invariant: an `AccessScope` has every key that the handler of its call can read or write, since rights are checked
against it. Each function raises InvalidArgument for a malformed payload.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from shardkv.limits import Limits
from shardkv.wire.frames import Call, route_of
from shardkv.wire.lock_turns import LockTurn
from shardkv.wire.messages import Count, DeleteRange, ScanRequest
from shardkv.wire.partitions import Divide
from shardkv.wire.scan_many import ScanMany
from shardkv.wire.snapshot import InSnapshot, OpenSnapshot
from shardkv.wire.spans import next_prefix
from shardkv.wire.transactions import ClaimRequest, Range, check_claim
from shardkv.wire.watch import WatchRequest


class AccessScope(NamedTuple):
    """The ranges and keys for which a call needs the right of its operation."""

    ranges: Sequence[Range] = ()
    keys: Sequence[bytes] = ()
    written: Sequence[bytes] = ()
    """Keys that need the right `write` instead."""


ScopeOf = Callable[[Call, Limits], AccessScope]
RoutesOf = Callable[[Call], list[int]]


# Keys


def no_keys(call: Call, limits: Limits) -> AccessScope:
    return AccessScope()


def range_in(kind: type[DeleteRange | Divide | OpenSnapshot | WatchRequest]) -> ScopeOf:
    """Describe a payload that reaches only from its `start` to its `stop`."""

    def scope(call: Call, limits: Limits) -> AccessScope:
        request = kind.decode(call.payload)
        return AccessScope([(request.start, request.stop)])

    return scope


def of_scan(call: Call, limits: Limits) -> AccessScope:
    scan = ScanRequest.decode(call.payload)
    if scan.follow is None:
        return AccessScope([(scan.start, scan.stop)])
    targets = scan.follow.prefix, next_prefix(scan.follow.prefix)
    return AccessScope([(scan.start, scan.stop), targets], scan.follow.guards)


def of_scan_many(call: Call, limits: Limits) -> AccessScope:
    scans = ScanMany.decode(call.payload)
    return AccessScope([(start, stop) for start, stop, _ in scans.ranges])


def of_count(call: Call, limits: Limits) -> AccessScope:
    count = Count.decode(call.payload)
    positions = [position for _, position in count.so_far.left] if count.so_far else []
    return AccessScope([(min([count.start, *positions]), count.stop)])


def of_lock_turn(call: Call, limits: Limits) -> AccessScope:
    key = LockTurn.decode(call.payload).key
    return AccessScope([(key, key + b"\0")])


def of_claim(call: Call, limits: Limits) -> AccessScope:
    claim = ClaimRequest.decode(call.payload)
    check_claim(claim, limits)  # before each key is compared with each grant
    return AccessScope(claim.ranges, claim.keys, claim.exclusive)


def of_snapshot_read(call: Call, limits: Limits) -> AccessScope:
    name = InSnapshot.decode(call.payload).name
    return AccessScope([(name.start, name.stop)])


# Shards


def route_of_frame(call: Call) -> list[int]:
    return [] if call.route is None else [call.route]


def routes_of_count(call: Call) -> list[int]:
    return route_of_frame(call) + Count.decode(call.payload).others


def shards_in(kind: type[ClaimRequest | ScanMany | ScanRequest | WatchRequest]) -> RoutesOf:
    """Describe a payload that lists its `shards`. A node ignores the route of its frame."""
    return lambda call: [route_of(*shard) for shard in kind.decode(call.payload).shards or ()]


def keyspace_of_snapshot(call: Call) -> str:
    """The shard may be gone by now. The node compares keyspace and range with those of its pins."""
    return InSnapshot.decode(call.payload).keyspace
