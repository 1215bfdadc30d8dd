"""`Windows`: all windows of one client, and which of them a request needs (O14).

Requests share a window only if they have the same `WindowName`. So what blocks one of them would block the others too,
and no request needs to pass another.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from math import inf
from typing import Any, NamedTuple

from shardkv.client.aio.flow.window import LoopTick, Window, now
from shardkv.client.core.direct import NodeDirectory
from shardkv.topology.documents import ShardDocument
from shardkv.topology.view import KeyspaceView
from shardkv.wire.frames import Message, Read, Write
from shardkv.wire.messages import Count, DeleteRange, ScanRequest
from shardkv.wire.operations import SHORT_ROWS
from shardkv.wire.partitions import Divide
from shardkv.wire.scan_many import ScanMany
from shardkv.wire.snapshot import OpenSnapshot
from shardkv.wire.transactions import ClaimRequest

START_BYTES = 128 * 1024
"""The first size of a window, divided by the number of windows."""
REQUEST_BYTES = START_BYTES // 16
ROW_BYTES = 128
"""What a request and each of its rows count as, besides their keys and values. The size of an answer is unknown."""
FREE_BYTES = 512 * 1024
"""Calls on one key need no window while this much of them is unanswered. Those of one tick share a frame."""
NODES_NAMED = 3
"""The largest set of nodes that gets a window of its own. Larger sets are too many."""
IDLE_S = 1.0
"""A window that has been empty for this long is forgotten, since its size may no longer be right."""

type Obstacle = bytes | int
"""A key that may be locked, or the id of a shard that is unavailable."""


class WindowName(NamedTuple):
    """All that can make one request slower than another."""

    kind: object
    size_class: object
    caller_class: object
    """The caller's approximate timeout, and whether it holds up a lease or a transaction."""
    nodes: frozenset[str] | str | None = None
    """The nodes that its requests need, or one that none of them needs. None: unknown."""
    obstacle: Obstacle | None = None
    """What all of its requests need."""


shared_name: Callable[..., WindowName] = lru_cache(256)(WindowName)
"""Creates a `WindowName`, or returns an equal one."""


class Windows:
    """The windows of a client. `want_routes`: called when a request waits, and its nodes are unknown or may be old."""

    def __init__(self, want_routes: Callable[[], None], routes: NodeDirectory[Any], queue_timeout_s: float) -> None:
        self.want_routes, self._routes = want_routes, routes
        self.queue_timeout_s = queue_timeout_s
        """0: no limit."""
        self.free_bytes = FREE_BYTES
        self.by_name: dict[WindowName, Window] = {}
        self.sent_keys: defaultdict[object, dict[bytes, int]] = defaultdict(dict)
        """For each kind of request: the first keys of the unanswered ones, with their numbers."""
        self.unavailable: set[int] = set()
        """The shards that have refused a request, and have not answered since."""
        self.later_queues: dict[object, Window] = {}
        """By function, class of caller, and key or first nodes: the longest queue for their later requests."""
        self.reservations = ReservationOrder()
        self.waiting = 0
        self.last_refused: Callable[[], object] | None = None
        """A weak reference to that task."""
        self._tick: LoopTick | None = None
        self._swept_at = -inf

    @property
    def are_empty(self) -> bool:
        """Whether no call waits, and no request is unanswered."""
        if self.waiting or self.reservations.by_key:
            return False
        return not (any(self.sent_keys.values()) or any(each.load for each in self.by_name.values()))

    def tick(self) -> LoopTick:
        """Return the current iteration of the event loop."""
        if (tick := self._tick) is None:
            tick = self._tick = LoopTick()
            asyncio.get_running_loop().call_soon(self._end_tick, tick)
        return tick

    def _end_tick(self, tick: LoopTick) -> None:
        tick.ended_at, self._tick = now(), None

    def open(self, name: WindowName, timeout_s: float, fixed_size: int) -> Window:
        """Return the window with this name. `fixed_size`: 0 for one that adapts."""
        if (at := now()) > self._swept_at + IDLE_S:
            self._sweep(at)
        if (window := self.by_name.get(name)) is None:
            size = fixed_size or 1 + START_BYTES // (1 + len(self.by_name))
            window = Window(size, timeout_s, self.queue_timeout_s or timeout_s, adapts=not fixed_size)
            self.by_name[name] = window
        window.used_at = at
        return window

    def _sweep(self, at: float) -> None:
        self._swept_at = at
        self.by_name = {name: each for name, each in self.by_name.items() if each.load or each.used_at > at - IDLE_S}
        self.later_queues = {start: each for start, each in self.later_queues.items() if each.load}
        self.unavailable.intersection_update(name.obstacle for name in self.by_name)

    def on_routes(self) -> None:
        """Let the waiters whose nodes were unknown choose their windows again."""
        for name, window in self.by_name.items():
            if name.nodes is None:
                window.dismiss()

    def nodes_of(self, request: Message) -> frozenset[str] | None:
        """Return the nodes that a request needs. None without routes."""
        if (view := self._routes.view) is None:
            return None
        if type(request) is Read or type(request) is Write:
            return _nodes_of_keys(request.keys, view)
        nodes = set()
        for shard in _shards_of(request, view):
            nodes.add(shard.node)
            if len(nodes) == len(view.nodes):
                break
        return frozenset(nodes)

    def unavailable_shard_of(self, request: Message) -> int | None:
        """Return a shard that a request needs, and that is known to be unavailable."""
        if (view := self._routes.view) is None:
            return None
        return next((shard.id for shard in _shards_of(request, view) if shard.id in self.unavailable), None)

    def alternatives(self, name: WindowName) -> list[WindowName]:
        """Return the windows that a request may use. For many nodes, it has one for each node that it does not need.

        So if a node freezes, all requests that do not need it have a window that keeps moving.
        """
        nodes = name.nodes
        if nodes is None or len(nodes) <= NODES_NAMED or (view := self._routes.view) is None:
            return [name]
        return [WindowName(*name[:3], node, name.obstacle) for node in view.nodes if node not in nodes] or [name]


class OrderedClaim:
    """The position of one reservation in a `ReservationOrder`."""

    def __init__(self, claim: ClaimRequest) -> None:
        self.is_exclusive = dict.fromkeys(claim.keys, False) | dict.fromkeys(claim.exclusive, True)
        """Whether it needs each of its keys exclusively."""
        self.ahead: dict[OrderedClaim, None] = {}
        self.moved_at = -inf
        """When it was granted, or else the last one ahead of it."""
        self.may_be_passed = asyncio.Event()

    async def wait(self) -> None:
        """Wait until none is ahead of it."""
        while self.ahead:
            other, _ = self.ahead.popitem()
            await other.may_be_passed.wait()
            self.moved_at = max(self.moved_at, other.moved_at)


class ReservationOrder:
    """The reservations of one client that clash with each other wait here, and not at a node (O19).

    At the nodes, they would form chains across many keys, while their timeouts and leases run.

    Invariant: a reservation waits only for earlier ones, so no two wait for each other.
    """

    def __init__(self) -> None:
        self.by_key: dict[tuple[Hashable, bytes], dict[OrderedClaim, None]] = {}
        """By class of caller and key: the last exclusive reservation without an answer, and the later shared ones."""

    @contextmanager
    def join(self, caller_class: Hashable, claim: ClaimRequest) -> Iterator[OrderedClaim]:
        """Stand behind the reservations that clash with this one, until the block ends."""
        position = OrderedClaim(claim)
        for key, is_exclusive in position.is_exclusive.items():
            others = self.by_key.setdefault((caller_class, key), {})
            if is_exclusive:
                position.ahead |= others
                others.clear()
            elif (first := next(iter(others), None)) and first.is_exclusive[key]:
                position.ahead[first] = None
            others[position] = None
        try:
            yield position
        finally:
            position.may_be_passed.set()
            for key in position.is_exclusive:
                if position in (others := self.by_key.get((caller_class, key), {})):
                    del others[position]
                    if not others:
                        del self.by_key[caller_class, key]


def _nodes_of_keys(keys: Sequence[bytes], view: KeyspaceView) -> frozenset[str]:
    if len(keys) == 1:
        return frozenset((view.nodes[view.owners[view.position(keys[0])]],))
    sampled = 4 * len(view.nodes)  # most batches need all nodes, and these keys show it
    owners = set(map(view.owners.__getitem__, view.positions(keys[:sampled])))
    if len(keys) > sampled and len(owners) < len(view.nodes):
        owners.update(map(view.owners.__getitem__, view.positions(keys[sampled:])))
    return frozenset(map(view.nodes.__getitem__, owners))


def _shards_of(request: Message, view: KeyspaceView) -> Iterator[ShardDocument]:
    ranges: Sequence[tuple[Any, ...]] = ()
    if type(request) is Read or type(request) is Write or type(request) is ClaimRequest:
        yield from map(view.shards.__getitem__, view.positions(request.keys))
    if isinstance(request, ScanRequest | Count | DeleteRange | Divide | OpenSnapshot):
        ranges = [(request.start, request.stop)]
    elif type(request) is ScanMany or type(request) is ClaimRequest:
        ranges = request.ranges
    for start, stop, *_ in ranges:
        yield from view.shards_in(start, stop)


def measure(request: Message) -> tuple[int, object]:
    """Return the cost of a request in bytes, and its size class. Each class spans a factor of four."""
    rows = size = 0
    if type(request) is Read or type(request) is ClaimRequest:
        rows, size = len(request.keys), sum(map(len, request.keys))
    elif type(request) is Write:
        rows, size = len(request.keys), sum(map(len, request.keys)) + sum(map(len, request.values))
    elif type(request) is ScanRequest:
        rows = request.limit
    elif type(request) is ScanMany:
        rows = len(request.ranges)
    size += ROW_BYTES * rows
    return REQUEST_BYTES + size, (rows > SHORT_ROWS, (size >> 10).bit_length() // 2)
