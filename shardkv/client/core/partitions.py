"""`KeyPartition`, and the calls that create and read one.

Invariants: a partition is an interval of keys and, in a hash keyspace, of tokens. So no split, merge or move changes
its keys. It holds no position, and reading it closes nothing, so a task can read it again.
"""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import NamedTuple

from msgspec.structs import replace

from shardkv.base.units import parse_size, plain_number
from shardkv.client.core.calls import ClientCall, NodeRequest, PageCall, call_frame
from shardkv.client.core.locator import Locator
from shardkv.client.core.scan import PAGE_BYTES_MAX, PAGE_ROWS
from shardkv.client.core.snapshot_calls import SnapshotPage, _envelope
from shardkv.errors import InvalidArgument, ShardKVError, SnapshotLost, TryAgain
from shardkv.public import public
from shardkv.topology.documents import HASH_TOKENS
from shardkv.topology.tokens import are_within, hash_tokens
from shardkv.topology.view import KeyspaceView
from shardkv.wire.frames import Request, route_of
from shardkv.wire.messages import Op, Page, ScanRequest, raw
from shardkv.wire.partitions import Divide, RangeDivision, RangePart, Tokens
from shardkv.wire.snapshot import InSnapshot, SnapshotName
lazy from shardkv.client.blocking.client_cache import client_at

CLOCKS_AGREE_MS = 2000


class SharedSnapshot(NamedTuple):
    """What the readers of a snapshot need to know of it."""

    name: SnapshotName
    keep_s: float
    taken_ms: int
    """When the partition was created, on the clock of that client."""


@public("shardkv")
@dataclass(frozen=True, repr=False)
class KeyPartition:
    """A part of a range that any process can read, any number of times. `partitions` creates it.

    Iterating over it yields (key, value) as bytes, in key order. Its pickle has no password: another process logs in by
    SHARDKV_USER, SHARDKV_PASSWORD and SHARDKV_CA_FILE, or passes it to `scan_partition` of a client of its own.
    """

    _locator: Locator
    _part: RangePart
    _origin: str
    _snapshot: SharedSnapshot | None

    @property
    def start(self) -> bytes:
        """The start of its range. In a hash keyspace, it has only the keys of that range with certain hashes."""
        return self._part.start

    @property
    def stop(self) -> bytes | None:
        """The key before which its range ends; None: the end of the keyspace."""
        return self._part.stop

    @property
    def estimated_bytes(self) -> int:
        """The size of its keys and values. It may have rows even if this is 0."""
        return self._part.size

    @property
    def node(self) -> str:
        """The node that had its rows when it was created, as a hint for schedulers."""
        return self._part.nodes[0]

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        return client_at(self._locator).scan_partition(self)

    def __hash__(self) -> int:
        return hash(self._part)

    def __repr__(self) -> str:
        where = f"keyspace {self._locator.keyspace!r}, shard {self._part.shard}"
        return f"<KeyPartition of {where}, from {self.start[:40]!r}: about {self.estimated_bytes:,} bytes>"


class DivideCall(ClientCall):
    """Divides a range into a list of partitions. It takes a request for every few shards."""

    def __init__(
        self, locator: Locator, start: bytes, stop: bytes | None, size: int | str, snapshot: SharedSnapshot | None
    ) -> None:
        self._whole = Divide(start, stop if stop is None else max(start, stop), _to_bytes(size))
        super().__init__(Op.DIVIDE, self._whole, RangeDivision.decode)
        self._locator = locator
        self._snapshot = snapshot
        self._found: list[KeyPartition] = []

    def request(self) -> Request:
        return super().request() if self._snapshot is None else _envelope(self._snapshot.name, super().request())

    def on_result(self, result: RangeDivision) -> None:
        self.error = None
        if self._found and self._found[0]._origin != result.origin:  # the keyspace was replaced
            self._found, self._message = [], self._whole
            return
        self._found += [KeyPartition(self._locator, part, result.origin, self._snapshot) for part in result.parts]
        if result.rest is None:
            super().on_result(self._found)
        else:
            self._message = result.rest


def _to_bytes(size: int | str) -> int:
    try:
        number = parse_size(size) if isinstance(size, str) else plain_number(size)
    except ValueError as error:
        raise InvalidArgument(str(error)) from None
    if isinstance(number, bool) or not isinstance(number, int) or not 0 < number < 1 << 63:
        raise InvalidArgument(f'size must be a number of bytes above 0, or a text such as "128M", got {size!r:.40}.')
    return number


def scan_of(partition: KeyPartition) -> ScanRequest:
    """Return the request for the keys and values of a partition. Raises InvalidArgument."""
    if not isinstance(partition, KeyPartition):
        raise InvalidArgument(f"Expected one item of the result of partitions(), got {type(partition).__name__}.")
    return ScanRequest(
        partition.start,
        partition.stop,
        reverse=False,
        keys_only=False,
        limit=PAGE_ROWS,
        page_bytes=PAGE_BYTES_MAX,
        shards=None,
        tokens=partition._part.tokens,
    )


def page_calls(partition: KeyPartition, scan: ScanRequest, refusing: set[str]) -> list[PageCall]:
    """Return equivalent calls for a page, the best first. They add nodes that lack their pins to `refusing`."""
    part, snapshot = partition._part, partition._snapshot
    if snapshot is None:
        call = PageCall(scan)
        call.ends_soon = True  # after a split, each node still serves its part
        return [call]
    nodes = [node for node in part.nodes if node not in refusing]
    if not nodes:
        return [SnapshotPage(snapshot.name, scan)]
    return [_PinnedPage(snapshot.name, scan, part.shard, node, refusing) for node in nodes]


class _PinnedPage(SnapshotPage):
    """A page from one node's pins. After any failure, a router decides between primary and spare."""

    def __init__(self, name: SnapshotName, scan: ScanRequest, shard: int, node: str, refusing: set[str]) -> None:
        super().__init__(name, scan)
        self.may_go_direct = True
        self._shard_id = shard
        self._node = node
        self._refusing = refusing

    def request_to_node(self, view: KeyspaceView) -> NodeRequest:
        self.went_to_nodes = True
        scan = call_frame(Op.SCAN, replace(self.scan, shards=[(self._shard_id, 0)]), route_of(self._shard_id, 0))
        return self._node, call_frame(Op.IN_SNAPSHOT, InSnapshot(self._name, raw(scan), view.name))

    def on_refusal(self, error: ShardKVError) -> None:
        if self.went_to_nodes and not isinstance(error, TryAgain):
            self._refusing.add(self._node)
            self.may_go_direct = False
        else:
            super().on_refusal(error)


def within(page: Page, tokens: Tokens | None) -> Page:
    """Drop the rows of other partitions, which a page has after a merge of shards."""
    if tokens is None or not page.keys or are_within(page.keys, *tokens):
        return page
    own = range(tokens[0], HASH_TOKENS if tokens[1] is None else tokens[1])
    return masked(page, [*map(own.__contains__, hash_tokens(page.keys))])


def masked(page: Page, mask: Sequence[object]) -> Page:
    columns = {name: getattr(page, name) for name in ("keys", "values", "ttls", "versions")}
    return replace(page, **{name: [*compress(column, mask)] for name, column in columns.items() if column})


def ttl_origin_ms(partition: KeyPartition, page: Page, asked_ms: int) -> int:
    """Return the time from which the TTLs of a page count, right after it has arrived. `asked_ms`: its request.

    The node's time gives exactly the stored expiries. But if its clock is wrong, they are right only on that clock.
    """
    own_ms = int(time.time() * 1000) if partition._snapshot is None else partition._snapshot.taken_ms
    earliest_ms = asked_ms if partition._snapshot is None else own_ms  # a late page is no sign of a wrong clock
    return page.time_ms if earliest_ms - CLOCKS_AGREE_MS <= page.time_ms <= own_ms + CLOCKS_AGREE_MS else own_ms


def waiting_text(outage: ShardKVError, seconds: float) -> str:
    reason = f"Node {outage.detail['node']} is out of reach." if isinstance(outage, SnapshotLost) else outage.message
    return f"{reason} Retrying for up to {seconds:g} s."
