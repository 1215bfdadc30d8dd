"""`HotKeyService`: samples the keys of the requests that this node answers, for `cluster hot`.

It observes the server's `Meter`, which every answered request passes, whichever way it took through the node.

Invariants: it costs nothing while no SAMPLE_KEYS call is open. A key that the caller may not read never enters a
sample, so it shows neither in a prefix nor in a total. SAMPLES_MAX and the limits of a `KeySample` bound the memory.
"""

import asyncio
from collections.abc import Callable, Sequence
from operator import length_hint
from random import random
from time import monotonic
from typing import Any

from shardkv.errors import Overloaded
from shardkv.topology.view import KeyspaceView, Topology
from shardkv.transactions.footprint import contains
from shardkv.transport.loop import Tasks
from shardkv.transport.serving.meter import CONFLICTS
from shardkv.transport.serving.server import Server, reply_with
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.frames import Answer, Call, Read, Refused, Request, Values, Write, shard_of
from shardkv.wire.hot_keys import CALL_BYTES, KeyLoad, KeySample, SampleReply, SampleRequest
from shardkv.wire.messages import Count, CountReply, DeleteRange, DeleteRangeReply, Kind, Op, Page, ScanRequest
from shardkv.wire.operations import routes_of, rows_in
from shardkv.wire.scan_many import ManyPages
from shardkv.wire.snapshot import InSnapshot
from shardkv.wire.spans import prefix_of_range
from shardkv.wire.transactions import Claimed, ClaimRequest

ROWS_MAX = 2048
"""Enough to find a key with 0.1% of the calls within a few seconds, and few enough to add up in one short step."""
SAMPLES_MAX = 8
"""Samples at a time. Each costs memory, and some time for every row."""
CONFLICTS_SHARE = 4
"""Conflicts may add 1/CONFLICTS_SHARE to the size of an answer."""
_NO_KEYS = (Kind.HOME, Kind.RANGE)
_ANSWERS = Page, ManyPages, CountReply, DeleteRangeReply, Values, Claimed
"""The answers of the calls that read or delete rows, or report a conflict."""


class HotKeyService:
    """The samples of one node."""

    def __init__(self, server: Callable[[], Server], topology: Callable[[], Topology]) -> None:
        self._server = server
        self._topology = topology
        self._running = 0
        self._answering = Tasks()

    def handle(self, opened: OpenRequest, call: Call) -> None:
        request = SampleRequest.decode(call.payload)
        guard, peer = self._server().guard, opened.connection.handshake
        if request.keyspaces is None:
            readable = {request.keyspace: guard.readable_prefixes(peer, request.keyspace)}
        else:
            readable = guard.readable_keyspaces(peer)
        window = _Window(request, self._topology(), readable)
        self._answering.start(reply_with(opened, self._sample(window, request.window_ms / 1000)))

    async def _sample(self, window: _Window, seconds: float) -> SampleReply:
        if self._running >= SAMPLES_MAX:
            raise Overloaded(f"It takes {SAMPLES_MAX} samples of keys already.")
        meter, started = self._server().meter, monotonic()
        self._running += 1
        meter.add_observer(window.observe)
        try:
            await asyncio.sleep(seconds)
        finally:
            meter.remove_observer(window.observe)
            self._running -= 1
        return SampleReply(
            window.sample.estimates(),
            monotonic() - started,
            window.sample.threshold,
            conflicts=window.conflicts.estimates(),
            knows_keyspaces=True,
        )

    def close(self) -> None:
        self._answering.cancel()


class _Window:
    """The sample of one call. `readable`: the prefixes of each keyspace. Raises InvalidArgument, UnknownKeyspace."""

    def __init__(self, request: SampleRequest, topology: Topology, readable: dict[str, tuple[bytes, ...]]) -> None:
        self.sample = KeySample(ROWS_MAX, request.bytes_max, random)
        self.conflicts = KeySample(ROWS_MAX, request.bytes_max // CONFLICTS_SHARE, random)
        self._shards = topology.shards
        self._keyspaces: dict[str, _KeyspaceWindow] = {}
        for name, prefixes in readable.items():
            requested = request.keyspaces.get(name, []) if request.keyspaces else request.prefixes
            view, wanted = topology.keyspace(name), (b"",) if requested is None else tuple(requested)
            self._keyspaces[name] = _KeyspaceWindow(self, request, view, prefixes, wanted)

    def observe(self, request: Request, reply: Any) -> None:
        if isinstance(request, Call):
            if type(reply) is not Answer or not isinstance(reply.payload, _ANSWERS):
                return
            if request.op in (Op.IN_SNAPSHOT, Op.READ_CUT):  # its shards may have been split or merged since
                read = InSnapshot.decode(request.payload)
                if (window := self._keyspaces.get(read.keyspace)) and (inner := read.decode_request()):
                    window.observe_answer(inner, reply.payload)
            elif len(windows := self._windows_of(request)) == 1 and (window := windows.pop()):
                window.observe_answer(request, reply.payload)
        elif type(reply) is not Refused or reply.code in CONFLICTS:  # any other is sent again, or is invalid
            for window in filter(None, self._windows_of(request)):
                window.observe_rows(request, reply)

    def _windows_of(self, request: Request) -> list[_KeyspaceWindow | None]:
        """Return one for each keyspace of a request. None: it is not sampled."""
        shards = (self._shards.get(shard_of(route)) for route in {*routes_of(request)})
        return [*map(self._keyspaces.get, sorted({shard.keyspace if shard else "" for shard in shards}))]


class _KeyspaceWindow:
    """Offers the calls of one keyspace to a window. A key must have a `readable` and a `requested` prefix."""

    def __init__(
        self,
        window: _Window,
        request: SampleRequest,
        view: KeyspaceView,
        readable: tuple[bytes, ...],
        requested: tuple[bytes, ...],
    ) -> None:
        self._view = view
        self._shards = {shard.id for shard in view.shards_between(request.start, request.stop)}
        self._start: Any = request.start
        self._stop: Any = request.stop
        self._readable = readable
        self._requested = requested
        self._sample, self._conflicts = window.sample, window.conflicts

    def observe_answer(self, request: Read | Call, answer: Any) -> None:
        """Count a call, or a read of a snapshot."""
        if isinstance(request, Read):
            self._offer(request.keys, answer.values, _as_read)
        elif isinstance(answer, Claimed):
            self._observe_claim(ClaimRequest.decode(request.payload))
        elif isinstance(answer, CountReply | DeleteRangeReply):
            self._observe_range(request, answer)
        elif isinstance(answer, Page | ManyPages):
            for page in filter(None, [answer] if isinstance(answer, Page) else answer.pages):
                self._offer(page.keys, page.values or [b""] * len(page.keys), _as_read)
                if page.targets and (follow := ScanRequest.decode(request.payload).follow):
                    found = [(name, row) for name, row in zip(page.values or (), page.targets, strict=False) if row]
                    self._offer([follow.prefix + name for name, _ in found], [row for _, row in found], _as_read)

    def _observe_range(self, call: Call, answer: CountReply | DeleteRangeReply) -> None:
        """Count the rows of a range for the prefix that they share, since its keys are not kept. No rows count as one.

        A count may cover several shards of a hash keyspace. Each gets an equal part of its rows.
        """
        is_count = isinstance(answer, CountReply)
        wanted = (Count if is_count else DeleteRange).decode(call.payload)
        prefix, shards = prefix_of_range(wanted.start, wanted.stop), [*map(shard_of, routes_of(call) or [0])]
        is_whole_keyspace = self._start is None and self._stop is None
        sampled = shards if is_whole_keyspace else [*self._shards.intersection(shards)]
        if sampled and self._may_show(prefix):
            shard, rows = sampled[0], max(1, rows_in(call, answer)) * len(sampled) / len(shards)
            load = KeyLoad(prefix, shard, rows * is_count, rows * (not is_count), 0.0, self._view.name, is_range=True)
            self._sample.offer([load.weight], lambda place: load)

    def _observe_claim(self, claim: ClaimRequest) -> None:
        """Count a conflict before a commit, which often only the client has seen. Each part of a claim names it."""
        key = claim.conflict_key
        if not key or self._view.shard_for(key).id not in dict(claim.shards or ()):
            return
        if key in claim.keys or key in claim.exclusive or any(contains(span, key) for span in claim.ranges):
            self._offer_conflicts(key, 1)

    def observe_rows(self, request: Read | Write, reply: Any) -> None:
        keys, routes = request.keys, request.routes or ()
        if len(routes) != len(keys) or self._shards.isdisjoint(map(shard_of, {*routes})):
            return
        values: list[bytes | None] = [None] * len(keys) if isinstance(request, Read) else [*request.values]
        refused: set[int] = set()
        if type(reply) is not Refused:
            refused = {place for each in reply.problems if each.code not in CONFLICTS for place in each.places}
            for place, value in zip(reply.places or range(len(keys)), reply.values or (), strict=False):
                values[place] = value or values[place]
        kinds = Kind.CHECK if isinstance(request, Read) else request.kinds

        def kind_at(place: int) -> int | None:
            kind = kinds if isinstance(kinds, int) else kinds[place]
            is_wanted = shard_of(routes[place]) in self._shards and place not in refused and kind not in _NO_KEYS
            return kind if is_wanted else None

        self._offer(keys, values, kind_at)
        self._observe_conflicts(request, reply, routes)

    def _observe_conflicts(self, request: Read | Write, reply: Any, routes: Sequence[int]) -> None:
        """Count refused commits and failed conditions. A router's frame may also have rows of other keyspaces."""
        for refusal in [reply] if type(reply) is Refused else reply.problems:
            places = range(len(routes)) if isinstance(refusal, Refused) else refusal.places
            key = refusal.detail.get("key")
            if refusal.code in CONFLICTS and isinstance(key, bytes):
                own = [request.keys[place] for place in places if shard_of(routes[place]) in self._shards]
                self._offer_conflicts(key, own.count(key) if request.apart else int(len(own) == len(places)))

    def _offer_conflicts(self, key: bytes, count: int) -> None:
        if (shard := self._shard_if_wanted(key)) is not None:
            load = KeyLoad(key, shard, 0.0, 1.0, 0.0, self._view.name)
            self._conflicts.offer([CALL_BYTES] * count, lambda place: load)

    def _may_show(self, key: bytes) -> bool:
        return key.startswith(self._readable) and key.startswith(self._requested)

    def _shard_if_wanted(self, key: bytes) -> int | None:
        """Return the shard of a key, if the caller has asked for that key and may read it."""
        if not self._may_show(key):
            return None
        token = self._view.token_of(key)
        if (self._start is not None and token < self._start) or (self._stop is not None and token >= self._stop):
            return None
        return self._view.shard_at(token).id

    def _offer(self, keys: list[bytes], values: Sequence[bytes | None], kind_at: Callable[[int], int | None]) -> None:
        """Offer rows to the sample. `kind_at` returns CHECK for a read, and None for a row that does not count."""

        def load_at(place: int) -> KeyLoad | None:
            key, kind = keys[place], kind_at(place)
            if kind is None or (shard := self._shard_if_wanted(key)) is None:
                return None
            is_read = kind == Kind.CHECK
            size = len(key) + length_hint(values[place])  # 0 for None
            return KeyLoad(key, shard, float(is_read), float(not is_read), size, self._view.name)

        rows = zip(map(len, keys), map(length_hint, values), strict=False)
        self._sample.offer([CALL_BYTES + key_bytes + value_bytes for key_bytes, value_bytes in rows], load_at)


def _as_read(place: int) -> int:
    return Kind.CHECK
