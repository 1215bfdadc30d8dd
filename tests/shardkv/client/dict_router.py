"""A router that keeps its keys in a dict and can be told to misbehave: the real transport, none of the cluster.

What real routers do not do on demand: cut a connection before or after applying a write, answer late or in pieces,
refuse the first requests, lose single shards.
"""

import asyncio
import threading
from collections.abc import Callable, Container, Sequence
from typing import Any

from shardkv.errors import ConditionFailed, InvalidArgument, ShardKVError, UnknownKeyspace
from shardkv.limits import DEFAULT_LIMITS, Limits
from shardkv.transport.serving.server import Server, unknown_operation
from shardkv.transport.serving.server_connection import OpenRequest, ServerConnection
from shardkv.wire.checks import check_keys, check_values
from shardkv.wire.frames import (
    WANT_VERSIONS,
    Answer,
    Call,
    Problem,
    Read,
    Request,
    Rows,
    Values,
    Write,
    Written,
    problem,
)
from shardkv.wire.hello import Identity
from shardkv.wire.messages import (
    Count,
    CountReply,
    DeleteRange,
    DeleteRangeReply,
    Kind,
    Op,
    Page,
    ScanRequest,
    ShardProblem,
)
from shardkv.wire.rows import Gathered, keep, mask_of, split
from shardkv.wire.snapshot import ID_BYTES, InSnapshot, OpenedSnapshot, OpenSnapshot

Asked = type[Read] | type[Write] | Op
"""What a request is: a read or a write of rows, or the operation of a call."""

Outcome = tuple[int, int, int | None]
"""Of one row of a write: its version, whether its key existed, the sum of an increment."""


class DictRouter:
    """`store` is what it holds. Faults are attributes that a test sets; use as a context manager."""

    def __init__(self, *, limits: Limits = DEFAULT_LIMITS, cluster_id: str | None = None) -> None:
        self.cluster_id = cluster_id
        self.store: dict[bytes, bytes] = {}
        self.ttls: dict[bytes, int] = {}
        """As they were written, in milliseconds: here no key expires."""
        self.versions: dict[bytes, int] = {}
        self.version = 0
        """Of the newest write."""
        self.reads: list[Read] = []
        self.writes: list[Write] = []
        """As they came; times to live are not kept."""
        self.applied: dict[bytes, tuple[int, dict[bytes, Outcome]]] = {}
        """By session, the number of its newest write, and the outcomes of its rows by key."""
        self.refusals: list[ShardKVError] = []
        """The answers to the next requests, one for each."""
        self.cut_after: Asked | None = None
        """The next request of this kind is carried out, and the connection cut instead of an answer."""
        self.delay_s: Callable[[Asked], float] = lambda asked: 0.0
        self.lost_keys: dict[bytes, ShardProblem] = {}
        """Writes of these keys are refused (or of unknown outcome) with this problem; partial reads lack them."""
        self.held_keys: set[bytes] = set()
        """Rows of these keys, if they are `apart` from others, are answered only when `let_go` is called."""
        self.requests: list[Asked] = []
        self.used_connections: set[ServerConnection] = set()
        """All connections that ever sent a request."""
        self.page_rows = 10_000
        self.port = 0
        self._held: list[tuple[ServerConnection, Values | Written]] = []
        self._limits = limits
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._server: Server | None = None

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    @property
    def connections(self) -> int:
        return len(self._server.connections) if self._server else 0

    def __enter__(self) -> DictRouter:
        self._thread.start()
        self.listen()
        return self

    def __exit__(self, *exc: object) -> None:
        self.stop()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def listen(self) -> None:
        """Start serving, on the same port as before when it was stopped."""
        self.port = asyncio.run_coroutine_threadsafe(self._listen(), self._loop).result()

    def stop(self) -> None:
        """Close the port and all connections."""
        if self._server is not None:
            asyncio.run_coroutine_threadsafe(self._server.drain(grace_s=0), self._loop).result()
            self._server = None

    def let_go(self) -> None:
        """Answer the rows that were held back."""
        held, self._held = self._held, []
        for connection, answer in held:
            self._loop.call_soon_threadsafe(connection.answer, answer)

    async def _listen(self) -> int:
        self._server = Server(self, me=lambda: Identity("router", "dict", self.cluster_id), limits=self._limits)
        return await self._server.listen("127.0.0.1", self.port)

    # Service

    def handle(self, batch: list[OpenRequest]) -> None:
        for opened in batch:
            connection, request = opened.connection, opened.request
            try:
                self.take(connection, request)
            except ShardKVError as error:
                connection.fail(request.id, error)

    def on_closed(self, connection: ServerConnection) -> None:
        pass

    def take(self, connection: ServerConnection, request: Request) -> None:
        """Answer one request. Raises the error it is refused with."""
        asked = _kind_of(request)
        self.requests.append(asked)
        self.used_connections.add(connection)
        if self.refusals:
            raise self.refusals.pop(0)
        context = connection.contexts.get(request.ctx)
        if context is not None and context.keyspace != "default":
            raise UnknownKeyspace(f"There is no keyspace {context.keyspace!r}.")
        if isinstance(request, Call):
            answer: Any = Answer(request.id, 0, self._call(request))
        else:
            check_keys(request.keys, self._limits)
            if isinstance(request, Write):
                check_values(request.values, self._limits)
            answer = self._read(request) if isinstance(request, Read) else self._write(request)
            answer.id = request.id
        if self.cut_after == asked:
            self.cut_after = None
            connection.close()
            return
        self._loop.call_later(self.delay_s(asked), self._answer, connection, request, answer)

    def _answer(self, connection: ServerConnection, request: Request, answer: Any) -> None:
        held = set() if isinstance(request, Call) else self.held_keys.intersection(request.keys)
        if held and not isinstance(request, Call) and request.apart:
            now = [place for place, key in enumerate(request.keys) if key not in held]
            later = [place for place, key in enumerate(request.keys) if key in held]
            self._held.append((connection, _only(answer, later)))
            connection.answer_some(_only(answer, now))
        else:
            connection.answer(answer)

    def _call(self, call: Call) -> object:
        if call.op == Op.SCAN:
            return self._scan(ScanRequest.decode(call.payload))
        if call.op == Op.COUNT:
            count = Count.decode(call.payload)
            keys = self._keys(count.start, count.stop)
            lost = {key: self.lost_keys[key] for key in keys if count.partial and key in self.lost_keys}
            return CountReply(len(keys) - len(lost), None, list(lost.values()))
        if call.op == Op.DELETE_RANGE:
            return self._delete_range(DeleteRange.decode(call.payload))
        if call.op == Op.STATUS:
            return {"nodes": []}
        if call.op == Op.OPEN_SNAPSHOT:
            wanted = OpenSnapshot.decode(call.payload)
            return OpenedSnapshot(wanted.start, wanted.stop, bytes(ID_BYTES))
        if call.op == Op.IN_SNAPSHOT:  # it only scans, and shows the present rows
            inner = InSnapshot.decode(call.payload).decode_request()
            return self._call(inner) if isinstance(inner, Call) else None
        raise unknown_operation(call.op)

    def _read(self, read: Read) -> Values:
        self.reads.append(read)
        lost = self._problems(read.keys) if read.partial else []
        missing = {place for one in lost for place in one.places}
        values = [None if place in missing else self.store.get(key) for place, key in enumerate(read.keys)]
        versions = [self.versions.get(key, 0) for key in read.keys] if read.want & WANT_VERSIONS else None
        return Values(0, 0, values, versions, None, lost)

    def _problems(self, keys: Sequence[bytes], known: Container[bytes] = ()) -> list[Problem]:
        """One for each lost shard that any of the keys is of, but for those `known`."""
        found: dict[int, Problem] = {}
        for place, key in enumerate(keys):
            lost = None if key in known else self.lost_keys.get(key)
            if lost is not None:
                detail = {**lost.detail, "shard": lost.shard}
                one = found.setdefault(lost.shard, Problem([], lost.code, lost.message, detail, lost.hint))
                one.places.append(place)
        return list(found.values())

    def _delete_range(self, asked: DeleteRange) -> DeleteRangeReply:
        keys = self._keys(asked.start, asked.stop)
        step = keys[: self.page_rows if asked.limit is None else min(asked.limit, self.page_rows)]
        for key in step:
            del self.store[key]
            self.versions.pop(key, None)
        return DeleteRangeReply(len(step), None if len(step) == len(keys) else step[-1] + b"\0")

    def _keys(self, start: bytes, stop: bytes | None) -> list[bytes]:
        return sorted(key for key in self.store if start <= key and (stop is None or key < stop))

    def _write(self, write: Write) -> Written:
        """Apply a write, or, `apart`, each of its rows as a write of its own."""
        self.writes.append(write)
        gathered = Gathered(write)
        count = len(write.keys)
        for places in [[place] for place in range(count)] if write.apart else [list(range(count))]:
            try:
                self._write_once(split(write, mask_of(places, count)), places, gathered)
            except ShardKVError as error:
                if not write.apart:
                    raise
                gathered.fail(places, problem([], error))
        answer = gathered.answer()
        assert isinstance(answer, Written)
        return answer

    def _write_once(self, write: Rows, places: list[int], gathered: Gathered) -> None:
        """Apply the rows that were not applied under the same id."""
        assert isinstance(write, Write)
        session = write.sessions[0] if isinstance(write.sessions, list) else write.sessions
        number = write.numbers[0] if isinstance(write.numbers, list) else write.numbers
        newest, known = self.applied.get(session, (0, {})) if session is not None else (0, {})
        if session is not None and number < newest:
            raise InvalidArgument(f"A write has number {number} of its session, whose newest is {newest}.")
        known = dict(known) if number == newest else {}
        self._check_expected(write, known)
        self.version += not all(key in known for key in write.keys)
        lost = self._problems(write.keys, known)
        missing = {place for one in lost for place in one.places}
        done = [place for place in range(len(write.keys)) if place not in missing]
        outcomes = [known.get(write.keys[place]) or self._write_row(write, place) for place in done]
        if session is not None and done:
            known.update({write.keys[place]: outcome for place, outcome in zip(done, outcomes, strict=True)})
            self.applied[session] = number, known
        for one in lost:
            gathered.fail([places[place] for place in one.places], one)
        versions, existed, sums = map(list, zip(*outcomes, strict=True)) if outcomes else ([], [], [])
        answer = Written(0, 0, versions, bytes(existed), sums if any(one is not None for one in sums) else None)
        gathered.take(answer, [places[place] for place in done])

    def _check_expected(self, write: Write, known: dict[bytes, Outcome]) -> None:
        for key, expected in zip(write.keys, write.expected or (), strict=False):
            found = self.versions.get(key, 0)
            if expected is not None and found != expected and key not in known:
                raise ConditionFailed(
                    "It is not so.", detail={"key": key, "expected": expected, "found": found}, hint="Read again."
                )

    def _write_row(self, write: Write, place: int) -> Outcome:
        key, value = write.keys[place], write.values[place]
        kind = write.kinds if isinstance(write.kinds, int) else write.kinds[place]
        existed, total = key in self.store, None
        if kind == Kind.INCR:
            total = int(self.store.get(key, b"0")) + int(value)
            value = b"%d" % total
        if kind == Kind.DELETE:
            self.store.pop(key, None)
            self.versions.pop(key, None)
        elif kind != Kind.CHECK:
            self.store[key] = value
            self.versions[key] = self.version
            self.ttls[key] = write.ttl_ms if isinstance(write.ttl_ms, int) else write.ttl_ms[place]
        return self.version, int(existed), total

    def _scan(self, scan: ScanRequest) -> Page:
        keys = sorted(
            (key for key in self.store if scan.start <= key and (scan.stop is None or key < scan.stop)),
            reverse=scan.reverse,
        )
        most = min(scan.limit, self.page_rows)
        page = keys[:most]
        frontier = None if len(keys) <= most else page[-1] if scan.reverse else page[-1] + b"\0"
        values = None if scan.keys_only else [self.store[key] for key in page]
        return Page(
            page, values, frontier, None, ttls=[self.ttls.get(key, 0) for key in page] if scan.with_ttls else None
        )


def _kind_of(request: Request) -> Asked:
    """Raises UnknownOperation."""
    if not isinstance(request, Call):
        return type(request)
    if request.op not in list(Op):
        raise unknown_operation(request.op)
    return Op(request.op)


def _only(answer: Values | Written, places: Sequence[int]) -> Values | Written:
    """The part of an answer that is about the rows at these places. It has no problems."""
    part = keep(answer, places)
    part.id, part.places = answer.id, list(places)
    return part
