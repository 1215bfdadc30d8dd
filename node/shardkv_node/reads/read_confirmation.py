"""`ReadGate`: holds the replies to reads, scans and counts until they are safe to send.

Two things can hold them back (P7 and P14 of replication/REPLICATION.md):
  - For a replicated shard, the reply is computed first, and sent once the followers have confirmed that this node is
    still the primary. All replies of a tick share one round trip, except those that need a lagging follower (S9).
    Gets and scans need none while it holds leases.
  - A write that is not applied yet may depend on a row that has expired since, as the extension of a lock does. A read
    would find the key gone, and a later one would find it again. So the read is repeated after that write.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable
from functools import partial
from operator import itemgetter
from typing import Any

from shardkv.base.hybrid_clock import latest_sent_ms
from shardkv.errors import ShardFenced
from shardkv.limits import MIB, Limits
from shardkv.transport.loop import tick_of
from shardkv.transport.serving.admission.stages import Stage
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.frames import LARGE_BYTES, Answer, Request, Values, Written
from shardkv_node.writes.committer import Committer

_Held = tuple[OpenRequest, Answer | Values | Written, int, set[int], "_HeldBytes"]
"""A request, its reply, the size of the values in that, its replicated tablets, and where that size is counted."""
_tablets_of = itemgetter(3)
SMALL_BYTES_MAX = 8 * MIB
"""Limit for the held replies that are too small for a grant."""
RESUMED_READS = 256
"""Number of waiting reads that start in one turn. Their sizes are unknown, so some may have to wait again."""


class _HeldBytes:
    """The size of some held replies. While it is too large, further such reads stay in the waiting room."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes, self._bytes_max = 0, bytes_max
        self._small_bytes = 0
        self.is_full = False
        self.stage = Stage("reads", RESUMED_READS, lambda: RESUMED_READS * self.is_full)

    def add(self, size: int) -> None:
        """Count a reply, or with a negative size its end."""
        self._bytes += size
        if abs(size) <= LARGE_BYTES:
            self._small_bytes += size
        self.is_full = self._bytes > self._bytes_max or self._small_bytes > SMALL_BYTES_MAX


class ReadGate:
    """The held replies of one node. `repeat`: handles requests again."""

    def __init__(
        self,
        committer: Committer,
        time_ms: Callable[[], int],
        limits: Limits,
        repeat: Callable[[list[OpenRequest]], None],
    ) -> None:
        self._committer = committer
        self._time_ms = time_ms
        self._repeat = repeat
        self._tick = tick_of(asyncio.get_running_loop())
        self._round: list[_Held] = []
        """The replies of this tick."""
        self._usual = _HeldBytes(limits.output_bytes_max // 2)
        self._lagging = _HeldBytes(limits.output_bytes_max // 2)
        """The replies that need a lagging follower must not take the room of the others (O8)."""
        self.may_delay = False
        """Whether either is full, so that a read has to ask `delays`."""
        self.leased_reads = 0
        self.confirmed_reads = 0
        """The numbers of replies for replicated shards that a lease has covered, and that needed a round trip."""

    def is_too_early(self, tablets: Collection[int]) -> bool:
        """Return whether what was just read from these tablets must be discarded, and read again later."""
        limits = self._committer.read_limits
        return bool(limits) and any(limits[tablet] <= self._time_ms() for tablet in limits.keys() & tablets)

    def later(self, tablets: Collection[int]) -> asyncio.Future[None]:
        """Return a future that completes when a step that was too early may be repeated."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._after_group(partial(future.set_result, None), tablets)
        return future

    def _after_group(self, call: Callable[[], None], tablets: Collection[int]) -> None:
        limits = self._committer.read_limits
        self._committer.after_group(call, min(limits.keys() & tablets, key=limits.__getitem__))

    def delays(self, opened: OpenRequest, tablets: Iterable[int | None]) -> bool:
        """Return a read of these tablets to the waiting room if there is no room for its reply, and say so."""
        held = self._held_bytes_for(tablets)
        if held.is_full:
            opened.wait_for_stage(held.stage)
        return held.is_full

    def _held_bytes_for(self, tablets: Iterable[int | None]) -> _HeldBytes:
        lagging = self._committer.lanes.lagging
        return self._lagging if lagging and any(map(lagging.__contains__, tablets)) else self._usual

    def answer_read(self, opened: OpenRequest, reply: Values, tablets: Collection[int]) -> None:
        """Answer a read with what was just read from these tablets."""
        if self.is_too_early(tablets):
            self._after_group(partial(self._repeat, [opened]), tablets)
        elif self.is_leased(opened.request, tablets):
            opened.connection.answer(reply)
        else:
            self._send(opened, reply, sum(map(len, filter(None, reply.values))), tablets)

    def answer_call(
        self, opened: OpenRequest, payload: Any, tablets: Collection[int], size: int = 0, *, by_lease: bool = False
    ) -> None:
        """Answer a call, after a round trip to the followers that starts later than this call.

        `by_lease`: read leases may replace that. Requires: the tablets are still served, and none of its steps was too
        early.
        """
        reply = Answer(opened.request.id, 0, payload)
        if by_lease and self.is_leased(opened.request, tablets):
            opened.connection.answer(reply)
        else:
            self._send(opened, reply, size, tablets)

    def answer_write(self, opened: OpenRequest, reply: Written, tablets: Collection[int]) -> None:
        """Answer a write that has only read, and found nothing to change. Requires the same as `answer_call`."""
        if self.is_leased(opened.request, tablets):
            opened.connection.answer(reply)
        else:
            self._send(opened, reply, 0, tablets)

    def is_leased(self, request: Request, tablets: Collection[int]) -> bool:
        """Return whether leases confirm what was just read from these tablets. If so, the read counts as leased."""
        replicated = self._committer.replicated.intersection(tablets)
        if not replicated or not self._committer.replicas.is_leased(replicated, latest_sent_ms(request.clock)):
            return False
        self.leased_reads += 1
        return True

    def _send(self, opened: OpenRequest, reply: Answer | Values | Written, size: int, tablets: Collection[int]) -> None:
        replicated = self._committer.replicated.intersection(tablets)
        if not replicated:
            opened.connection.answer(reply)
            return
        if not self._round:
            self._tick.defer(self._confirm)
        held = self._held_bytes_for(replicated)
        self._round.append((opened, reply, size, replicated, held))
        if size > LARGE_BYTES:
            opened.connection.memory.count_reply(opened.request.id, size)
        held.add(size)
        self.may_delay |= held.is_full

    def _confirm(self) -> None:
        held, self._round = self._round, []
        self.confirmed_reads += len(held)
        lanes = self._committer.lanes
        for replies in lanes.by_followers(held, _tablets_of) if lanes.lagging else (held,):
            tablets = set[int]().union(*map(_tablets_of, replies))
            self._committer.replicas.confirm(tablets, partial(self._release, replies))

    def _release(self, replies: list[_Held], confirmed: bool) -> None:  # noqa: FBT001 - a callback
        for opened, reply, size, _, held in replies:
            held.add(-size)
            if not confirmed:
                opened.fail(ShardFenced("The other replicas of the shard did not confirm the read."))
            elif not opened.wait_for_reader():
                opened.connection.answer(reply)
        self.may_delay = self._usual.is_full or self._lagging.is_full
        self._usual.stage.note_room()
        self._lagging.stage.note_room()
