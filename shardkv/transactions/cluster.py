"""The requests with which a transaction reads from a cluster, and commits. It applies the rules T15, T16 and T20.

The driver sends each request to a router, and returns its answer:

    Read -> Values      ScanRequest -> Page      ClaimRequest -> Claimed      Release -> anything      Write -> Written
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from itertools import repeat

from shardkv.errors import BatchTooLarge, InvalidArgument, ShardKVError, TransactionConflict
from shardkv.limits import Limits
from shardkv.transactions.backend import Steps
from shardkv.transactions.changes import StoredRow
from shardkv.transactions.footprint import Footprint, changed
from shardkv.wire.frames import WANT_NO_VALUES, WANT_TTLS, WANT_UNCONFIRMED, WANT_VERSIONS, Read, Values, Write, Written
from shardkv.wire.messages import Page, ScanRequest
from shardkv.wire.transactions import LEASE_MS_MAX, Claimed, ClaimKind, ClaimRequest, Release, commit_frame

READ_KEYS_MAX = 1000
"""Keys of one READ, which a server handles without interruption."""
LEASE_MS_MIN, LEASE_FACTOR = 100, 4
"""A reservation lasts this long, plus this many times the last attempt. Each further one of a call lasts at least twice
as long as the one before, which may have run out in one shard while it waited in the next."""
RELEASE_TIMEOUT_S = 0.5
"""Short, because a reservation also ends by itself."""
ROW_OVERHEAD_BYTES, FRAME_OVERHEAD_BYTES = 40, 256
"""The most that the other columns add to the keys and values of a commit."""


class ClusterBackend:
    """The `Backend` of one call. `owner`: the client's id and a new number. `timeout_s`: for each request."""

    def __init__(self, owner: bytes, limits: Limits, timeout_s: float) -> None:
        self._owner, self._limits, self._timeout_s = owner, limits, timeout_s
        self._reserved: Footprint | None = None
        """What may be reserved now."""
        self._tickets: list[tuple[int, bytes]] = []
        """The claims of that reservation. Empty: they are unknown."""
        self._lease_ms = 0

    def read(self, keys: list[bytes]) -> Steps[list[StoredRow]]:
        rows: list[StoredRow] = []
        want = WANT_VERSIONS | WANT_TTLS | (WANT_UNCONFIRMED if len(keys) > 1 else 0)
        for first in range(0, len(keys), READ_KEYS_MAX):
            read = Read(0, 0, 0, None, keys[first : first + READ_KEYS_MAX], want=want)
            answer: Values = yield read, self._timeout_s
            rows += map(StoredRow, answer.values, answer.versions or (), answer.ttls or repeat(0))
        return rows

    def page(self, scan: ScanRequest) -> Steps[Page]:
        page: Page = yield scan, self._timeout_s
        if len(page.versions or ()) < len(page.keys):
            raise InvalidArgument("The router cannot run transactions.", hint="Upgrade it to 0.3.0 or later.")
        return page

    def verify(self, footprint: Footprint, omitted: Collection[bytes]) -> Steps[None]:
        """A key that still has its version had it all the time. An absent key may have come and gone."""
        versions = footprint.versions
        earlier = [key for key in versions if key not in omitted]
        if footprint.ranges or not all(map(versions.__getitem__, earlier)):  # T16
            owner = b"" if self._reserved is None else self._owner
            check = ClaimRequest(ClaimKind.CHECK, owner, [*versions], [*versions.values()], [], footprint.ranges)
            yield check, self._timeout_s
            return
        for first in range(0, len(earlier), READ_KEYS_MAX):  # T15
            keys = earlier[first : first + READ_KEYS_MAX]
            answer: Values = yield Read(0, 0, 0, None, keys, want=WANT_VERSIONS | WANT_NO_VALUES), self._timeout_s
            for key, version in zip(keys, answer.versions or (), strict=True):
                if version != versions[key]:
                    raise changed(key)

    def commit(self, footprint: Footprint) -> Steps[int | None]:
        reserved, reads = self._reserved, footprint.versions
        if footprint.ranges:
            reads = reads | {key: 0 for key in footprint.writes if footprint.expected(key) == 0}
        frame = commit_frame(footprint.writes, reads, footprint.ranges, b"" if reserved is None else self._owner)
        frame.want = WANT_VERSIONS
        self._require_one_frame(frame, reads.keys() & footprint.writes.keys())
        answer: Written = yield frame, self._timeout_s
        if reserved is not None and reserved.keys <= footprint.keys and reserved.ranges == footprint.ranges:
            self._reserved = None  # the commit has replaced it in every shard
        return answer.versions if isinstance(answer.versions, int) else None

    def reserve(self, footprint: Footprint, last_attempt_s: float, timeout_s: float) -> Steps[bool]:
        wanted_ms = LEASE_MS_MIN + round(LEASE_FACTOR * last_attempt_s * 1000)
        self._lease_ms = lease_ms = min(max(wanted_ms, 2 * self._lease_ms), LEASE_MS_MAX)
        shared = [key for key in footprint.versions if key not in footprint.writes]
        claim = ClaimRequest(
            ClaimKind.RESERVATION, self._owner, shared, [], [*footprint.writes], footprint.ranges, lease_ms
        )
        claim.age_ms = max(0, round(1000 * (self._timeout_s - timeout_s)))
        self._reserved, self._tickets = footprint, []
        try:
            answer: Claimed = yield claim, timeout_s
        except TransactionConflict:
            raise
        except ShardKVError:  # the attempt is correct without it, and meets the error again if it lasts
            yield from self.release()
            return False
        self._tickets = answer.tickets
        return True

    def release(self) -> Steps[None]:
        if self._reserved is not None:
            self._reserved = None
            with suppress(ShardKVError):
                yield Release(self._owner, self._tickets), RELEASE_TIMEOUT_S

    def _require_one_frame(self, frame: Write, read_and_written: Collection[bytes]) -> None:
        size = sum(map(len, frame.keys)) + sum(map(len, frame.values)) + ROW_OVERHEAD_BYTES * len(frame.keys)
        size += sum(map(len, read_and_written))  # a PREPARE has them twice
        limit = self._limits.frame_bytes_max
        if size + FRAME_OVERHEAD_BYTES > limit:
            raise BatchTooLarge(
                f"A transaction has {size} bytes; the limit frame_bytes_max is {limit}. Nothing was written.",
                detail={"bytes": size, "limit": limit, "name": "frame_bytes_max"},
                hint="Split it into several transactions.",
            )
