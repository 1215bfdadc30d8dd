"""The additions for which homes share a lock, and the write that computes their sums in its group (T41)."""

from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from shardkv.errors import InvalidNumber, ShardKVError
from shardkv.transactions.buffered_write import sum_of
from shardkv.transactions.footprint import changed
from shardkv.wire.checks import INCR
from shardkv.wire.frames import KEEP_TTL
from shardkv.wire.transactions import ReadWriteSet
from shardkv_node.engine.rows.columns import NO_EXPIRY, PUT, PUT_EXPIRING, expand_kinds, expand_u64, pack_u64
from shardkv_node.engine.writes.derived import CurrentRow, DependentWrite
from shardkv_node.engine.writes.write_request import WriteRequest
from shardkv_node.writes.claims.queue import Claim, Purpose

SHARED_ADDITIONS_MAX = 100
"""For one commit. Their sums are computed in one step of the node, so its further keys are locked exclusively."""


class Addition(NamedTuple):
    """An INCR row of a participant."""

    place: int
    amount: bytes
    ttl_ms: int


def additions_of(participant: ReadWriteSet, read_keys: Collection[bytes]) -> dict[bytes, Addition]:
    """Return what a participant adds to keys that it has not read."""
    places = (at for at, kind in enumerate(participant.kinds) if kind == INCR and participant.keys[at] not in read_keys)
    return {
        participant.keys[at]: Addition(at, participant.values[at], participant.ttl_ms[at])
        for at in islice(places, SHARED_ADDITIONS_MAX)
    }


def claim_on(participants: Sequence[ReadWriteSet]) -> Claim:
    """Return what these participants lock together. It is only for comparisons, and has no tablet."""
    shared = set[bytes]().union(*(participant.read_keys for participant in participants))
    exclusive = set[bytes]().union(*(participant.keys for participant in participants))
    return Claim(
        Purpose.LOCK,
        0,
        shared,
        exclusive,
        [*dict.fromkeys(span for participant in participants for span in participant.ranges)],
    )


class AddingWrite(DependentWrite):
    """A copy of `write` whose `additions` apply to what their keys have just before it. TTLs count from `start_ms`."""

    __slots__ = ("_additions", "_alive", "_clock", "_start_ms")

    def __init__(
        self,
        write: WriteRequest,
        additions: Mapping[bytes, Addition],
        lock: Claim,
        start_ms: int,
        clock: Callable[[], int],
    ) -> None:
        super().__init__(write.tablet, write.keys, write.kinds, write.values, write.expiries)
        self._additions = additions
        self._alive = lock.alive
        self._start_ms = start_ms
        self._clock = clock

    def complete(self, current: CurrentRow, written: Collection[bytes]) -> ShardKVError | None:
        kinds = bytearray(expand_kinds(self.kinds, len(self.keys)))
        expiries = [*expand_u64(self.expiries, len(self.keys))]
        for key, (place, amount, ttl_ms) in self._additions.items():
            found = current(key)
            if key in self._alive and self._alive[key][2] <= self._clock():
                # It must not start the counter again, as the rows that it read are still alive (T3).
                return changed(key)
            try:
                self.values[place] = sum_of(key, b"0" if found is None else found[0], amount)
            except InvalidNumber as error:
                return error
            expiries[place] = self._expiry(ttl_ms, found)
            kinds[place] = PUT_EXPIRING if expiries[place] else PUT
        self.kinds = kinds[0] if len({*kinds}) == 1 else bytes(kinds)
        self.expiries = pack_u64(expiries) if any(expiries) else NO_EXPIRY
        return None

    def _expiry(self, ttl_ms: int, found: tuple[bytes, int] | None) -> int:
        if ttl_ms <= KEEP_TTL:
            if found is not None:
                return found[1]
            ttl_ms = KEEP_TTL - ttl_ms  # the one for a new key
        return self._start_ms + ttl_ms if ttl_ms else NO_EXPIRY
