"""Our own protocol as a load speaks it, to a router or straight to a node. Pure.

An exchange is one frame with a row for each key, as the asyncio client sends what its tasks ask for together. Answers
to exchanges of one kind are alike in size and begin alike; one that does not look so, and every CHECK_EVERY-th, is
decoded and compared in full.

Invariant: an error, or a value of another size, never passes for an answer.
"""

from collections.abc import Sequence

from shardkv.cli.loadgen.exchange import Exchange, WrongReply
from shardkv.errors import ShardKVError
from shardkv.limits import DEFAULT_LIMITS
from shardkv.topology.documents import ShardDocument
from shardkv.topology.view import KeyspaceView
from shardkv.wire.frames import (
    HEADER_BYTES,
    UNDECODABLE,
    Call,
    Extended,
    FrameDecoder,
    RawAnswer,
    Read,
    Refused,
    Request,
    Values,
    Write,
    Written,
    decode_reply,
    encode,
    encode_frame,
    reason_of,
)
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Context, Kind, Op, raw

CTX = 1
REQUEST_ID = 2
"""The request id of every exchange: the next one is sent when this one is answered."""
DEADLINE_MS = 5_000
"""What our clients ask for by default."""
CHECK_EVERY = 64
_CLOCK_END = 12
"""Where the clock of an answer ends: the array's byte, its kind, its id and nine bytes of clock come first."""


class Expected:
    """The answer to an exchange. `values` None: to a write, or to a greeting."""

    __slots__ = ("after_clock", "count", "size", "values")

    def __init__(self, count: int, values: Sequence[bytes] | None, sample: Values | Written | None) -> None:
        body = b"" if sample is None else encode(sample)
        self.count = count
        self.values = values
        self.size = len(body)
        """0: it is always decoded."""
        self.after_clock = body[_CLOCK_END : _CLOCK_END + 1]


class FrameReader:
    """Reads the answers on one connection."""

    __slots__ = ("_answered", "_decoder", "_exchanges")

    def __init__(self) -> None:
        self._decoder = FrameDecoder(DEFAULT_LIMITS.frame_bytes_max)
        self._answered = 0
        self._exchanges = 0

    def take(self, data: bytes, expected: Expected) -> bool:
        try:
            for body in self._decoder.feed(data):
                self._answered += self._rows_in(body, expected)
        except ShardKVError as error:
            raise WrongReply(f"The server answered: {error.message}") from error
        if self._answered < expected.count:
            return False
        if self._answered > expected.count:
            raise WrongReply(f"The server answered {expected.count} rows with {self._answered}.")
        self._answered = 0
        self._exchanges += 1
        return True

    def _rows_in(self, body: bytes, expected: Expected) -> int:
        usual = len(body) == expected.size and body[_CLOCK_END : _CLOCK_END + 1] == expected.after_clock
        return expected.count if usual and self._exchanges % CHECK_EVERY else check_reply(body, expected)


def check_reply(body: bytes, expected: Expected) -> int:
    """How many rows an answer is to. Raises WrongReply unless each is what it must be."""
    try:
        reply = decode_reply(body)
    except UNDECODABLE as error:
        raise WrongReply(f"The server sent what is no answer: {reason_of(error)}.") from error
    if isinstance(reply, Refused):
        raise reply.error()
    if isinstance(reply, Extended):
        raise WrongReply("The server extended a deadline without being allowed to.")
    if isinstance(reply, RawAnswer):
        return expected.count
    if reply.problems:
        raise reply.problems[0].error()
    if isinstance(reply, Values) != (expected.values is not None):
        raise WrongReply("The server answered a read as a write, or the other way round.")
    places = range(expected.count) if reply.places is None else reply.places
    if isinstance(reply, Values) and reply.values != [(expected.values or ())[place] for place in places]:
        raise WrongReply("The server answered a read with other values than were written.")
    return len(places)


class Frames:
    """A router; with `shards` a node that owns these shards of a hash keyspace."""

    def __init__(self, keyspace: str = "default", shards: Sequence[ShardDocument] | None = None) -> None:
        self._keyspace = keyspace
        self._view = None if shards is None else KeyspaceView(keyspace, "hash", shards)

    def greetings(self) -> list[Exchange]:
        hello = Call(0, 0, 0, None, Op.HELLO, raw(Identity("client", "bench").hello()))
        context = Call(1, 0, 0, None, Op.CONTEXT, raw(Context(CTX, self._keyspace, None, None)))
        return [Exchange(_frame(call), Expected(1, None, None), 4096) for call in (hello, context)]

    def set_keys(self, keys: Sequence[bytes], values: Sequence[bytes]) -> Exchange:
        write = Write(
            REQUEST_ID, 0, CTX, DEADLINE_MS, None, 0, Kind.PUT, [*keys], [*values], self._routes(keys), apart=True
        )
        return _exchange(write, Expected(len(keys), None, Written(REQUEST_ID, 1 << 56)))

    def get_keys(self, keys: Sequence[bytes], values: Sequence[bytes]) -> Exchange:
        read = Read(REQUEST_ID, 0, CTX, DEADLINE_MS, [*keys], self._routes(keys), apart=True)
        return _exchange(read, Expected(len(keys), values, Values(REQUEST_ID, 1 << 56, [*values])))

    def reader(self) -> FrameReader:
        return FrameReader()

    def _routes(self, keys: Sequence[bytes]) -> list[int] | None:
        return None if self._view is None else [self._view.routes[at] for at in self._view.positions(keys)]


def _exchange(request: Request, expected: Expected) -> Exchange:
    return Exchange(_frame(request), expected, HEADER_BYTES + expected.size)


def _frame(request: Request) -> bytes:
    return encode_frame(encode(request))
