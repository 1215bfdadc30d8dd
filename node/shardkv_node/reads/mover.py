"""`Mover`: reads the rows that a MOVE names, and submits an ordinary conditional write that moves them.

So the engine, the replicas and watches see only puts and deletes. The rules are in PROTOCOL.md, as M1 to M4.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial

from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.limits import MIB, Limits
from shardkv.topology.view import Topology
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.checks import check_keys
from shardkv.wire.frames import LARGE_BYTES, Write, Written, encode, shard_of
from shardkv.wire.moves import Moved, RowMove, move_of
from shardkv.wire.spans import next_prefix
from shardkv_node.engine.rows.columns import DELETE, NO_EXPIRY, PUT, PUT_EXPIRING, pack_u64
from shardkv_node.engine.rows.source import ScanPage
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.write_request import WriteRequest
from shardkv_node.ownership import Ownership
from shardkv_node.reads.long_calls import LongCalls, RangeSteps, Stepped
from shardkv_node.reads.read_confirmation import ReadGate
from shardkv_node.writes.committer import Committer
from shardkv_node.writes.queued_write import QueuedWrite
from shardkv_node.writes.write_frames import to_reported_error

MOVED_BYTES_MAX = 4 * MIB
"""Limit for the keys and values of one move, unless it has only one row. They must fit into its answer."""
COPIES = 3
"""Moved rows are in the answer, in the record of their group, and on their way to the followers."""

_Scope = tuple[int, bytes]
"""A tablet, and the start of the range from which rows are moved."""


@dataclass(slots=True)
class _Choice:
    """The rows that one move has found."""

    moved: Moved
    versions: list[int] = field(default_factory=list)
    size: int = 0
    skipped: list[bytes] = field(default_factory=list)
    """The keys that it has left to moves in progress."""


class Mover:
    """Answers the MOVE frames of a node's service."""

    def __init__(
        self,
        store: Store,
        ownership: Ownership,
        committer: Committer,
        limits: Limits,
        *,
        steps: LongCalls,
        ranges: RangeSteps,
        gate: ReadGate,
        topology: Callable[[], Topology],
    ) -> None:
        self._store = store
        self._ownership = ownership
        self._committer = committer
        self._limits = limits
        self._steps = steps
        self._ranges = ranges
        self._gate = gate
        self._topology = topology
        self._bytes_max = min(MOVED_BYTES_MAX, limits.values_bytes_max // 2)
        self._chosen: dict[_Scope, set[bytes]] = {}
        """The keys that writes in progress move."""

    def handle(self, opened: OpenRequest, frame: Write) -> None:
        """Start a move. Requires: the frame was checked, and its rows have one route."""
        move = move_of(frame)
        route = (frame.routes or [0])[0]
        tablet = self._ownership.tablet_at(route)
        self._require_one_shard(move, shard_of(route))
        self._steps.run(opened, self._move(opened, frame, move, route, tablet), caller=frame.ctx)

    def _require_one_shard(self, move: RowMove, shard_id: int) -> None:
        """M4."""
        topology = self._topology()
        shard = topology.shards.get(shard_id)
        view = None if shard is None else topology.keyspace(shard.keyspace)
        if view is None or [each.id for each in view.shards_in(move.prefix, next_prefix(move.prefix))] != [shard_id]:
            raise InvalidArgument(
                "All keys with the prefix of a move must be in one shard.",
                hint="Keys with the same {tag} share a shard.",
            )

    def _move(self, opened: OpenRequest, frame: Write, move: RowMove, route: int, tablet: int) -> Stepped:
        deadline = opened.deadline
        scope = tablet, move.start
        choice = _Choice(Moved([], []))
        moved = choice.moved

        # First, or a row that another move brings from there into the range would be seen in neither place.
        start, stop = move.peek or (None, None)
        while start is not None:
            page = yield from self._ranges.page(route, start, stop, 1, deadline)
            if page.keys:
                moved.peeked = page.keys[0]
                break
            if (start := page.frontier) is not None:
                yield None

        start = None if move.is_barred_by(moved.peeked) else move.start
        while start is not None:
            limit = move.limit - len(moved.keys) + len(self._chosen.get(scope, ()))
            page = yield from self._ranges.page(route, start, move.stop, limit, deadline, has_rows=True)
            self._choose(choice, page, move.limit, self._chosen.get(scope, ()))
            if choice.size > LARGE_BYTES and not opened.reserve_reply(COPIES * choice.size):
                return
            start = None if moved.has_more else page.frontier
            if start is not None:
                yield None

        # A retry is always written, so that an earlier copy which is still in flight finds its record (M3).
        if moved.keys or choice.skipped or frame.again or len(frame.keys) > 1 or frame.expected != [None]:
            self._submit(opened, frame, self._write_of(frame, move, choice, tablet), choice, scope)
        else:
            self._gate.answer_write(opened, _written(frame, moved), [tablet])

    def _choose(self, choice: _Choice, page: ScanPage, limit: int, chosen: Collection[bytes]) -> None:
        """Add the rows of a page that no other move has chosen, up to the limits."""
        moved = choice.moved
        for key, value, version in zip(page.keys, page.values, page.versions or (), strict=True):
            if key in chosen:
                choice.skipped.append(key)
                continue
            choice.size += len(key) + len(value)
            if choice.size > self._bytes_max and moved.keys:
                moved.has_more = True
                return
            moved.keys.append(key)
            moved.values.append(value)
            choice.versions.append(version)
            if len(moved.keys) == limit:
                moved.has_more = True
                return

    def _write_of(self, frame: Write, move: RowMove, choice: _Choice, tablet: int) -> WriteRequest:
        """Return the write that deletes the keys of the frame and the old keys, and puts the new ones and the marks."""
        old_keys = choice.moved.keys
        names = move.names_of(old_keys)
        new_keys = [move.target + name for name in names]
        marks = [] if move.marks is None else [move.marks + name for name in names]
        check_keys(new_keys, self._limits)
        check_keys(marks, self._limits)
        if len({*new_keys, *marks}) < len(new_keys) + len(marks):
            raise InvalidArgument("A move would give two rows the same key. Nothing was written.")

        deleted = frame.keys + old_keys
        values = [b""] * len(deleted) + choice.moved.values + [b""] * len(marks)
        write = WriteRequest(tablet, deleted + new_keys + marks, DELETE, values)
        ttl_ms = frame.ttl_ms[0] if isinstance(frame.ttl_ms, list) else frame.ttl_ms
        if old_keys:
            kinds = [DELETE] * len(deleted) + [PUT] * len(new_keys) + [PUT_EXPIRING if ttl_ms else PUT] * len(marks)
            write.kinds = bytes(kinds)
        if marks and ttl_ms:
            expiries = [self._store.time_ms() + ttl_ms] * len(marks)
            write.expiries = pack_u64([NO_EXPIRY] * (len(deleted) + len(new_keys)) + expiries)

        given = zip(frame.keys, frame.expected or (), strict=True)
        conditions = [(key, version) for key, version in given if version is not None]
        conditions += zip(old_keys, choice.versions, strict=True)  # M1
        conditions += [(key, 0) for key in choice.skipped]  # M2
        write.conditions = conditions
        if isinstance(frame.sessions, bytes) and isinstance(frame.numbers, int):
            write.token = frame.sessions, frame.numbers
            write.again = frame.again
            write.is_whole = True  # M3
        return write

    def _submit(self, opened: OpenRequest, frame: Write, write: WriteRequest, choice: _Choice, scope: _Scope) -> None:
        write.done = partial(self._answer, opened, frame, choice.moved, scope)
        self._ownership.count((frame.routes or [])[:1] * len(write.keys))
        try:
            self._committer.submit(QueuedWrite(write, opened.deadline))
        except ShardKVError as error:
            raise to_reported_error(error) from None
        if keys := choice.moved.keys:
            self._chosen.setdefault(scope, set()).update(keys)

    def _answer(self, opened: OpenRequest, frame: Write, moved: Moved, scope: _Scope, write: WriteRequest) -> None:
        chosen = self._chosen.get(scope, set())
        chosen.difference_update(moved.keys)
        if not chosen:
            self._chosen.pop(scope, None)
        if write.error is not None:
            opened.fail(to_reported_error(write.error))
        elif write.is_repeat:
            opened.connection.answer(_written(frame, Moved([], [], moved.peeked, has_more=True, is_repeat=True)))
        else:
            moved.version = write.version
            opened.connection.answer(_written(frame, moved))


def _written(frame: Write, moved: Moved) -> Written:
    return Written(frame.id, 0, values=[encode(moved), *[None] * (len(frame.keys) - 1)])
