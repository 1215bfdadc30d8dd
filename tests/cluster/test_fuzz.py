"""Anything at all as hello and frames, at a real node and a real router: one error and a close, or still well-behaved.

Inputs are conversations: good ones with bytes or msgpack structure changed, lengths lied about, noise between, cut into
writes anywhere. `fuzz_corpus/` holds single ones whose names say what they are: `first-*` is sent instead of a hello,
`then-*` after one. What must hold: the process lives, logs no traceback and does not grow; other connections get
right answers; the reply stream is whole frames, and an error of the protocol is its last reply.
"""

import os
import socket
import struct
from collections.abc import Iterator
from copy import deepcopy
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from shardkv.errors import LocalProtocolError
from shardkv.transport.address import Address, parse_address
from shardkv.transport.serving.frame_connection import VERSION_1_START
from shardkv.wire.frames import HEADER_BYTES, SESSION_ID_BYTES, FrameDecoder, Refused, decode_reply, route_of
from shardkv.wire.messages import MAGIC, PROTOCOL_VERSION, Op
from shardkv_router.protocols.recognizer import recognize
from tests.cases import effort
from tests.cluster.strangers import unharmed
from tests.worlds.cluster import ClusterWorld, cluster_world
from tests.worlds.ports import connect

pytestmark = pytest.mark.long

MIB = 1 << 20
TARGETS = ["node-1", "router-1"]
CORPUS = sorted((Path(__file__).parent / "fuzz_corpus").iterdir())
INPUTS = effort(proof=500, search=2000)
"""For each target."""
WARM_UP = 40
GROWTH_BYTES_MAX = 16 * MIB
ANSWER_S = 30.0
PROTOCOL_ERRORS = {"protocol_remote", "frame_too_large", "version_mismatch", "cluster_mismatch"}
SHARD, EPOCH = 1, 1
ROUTE = route_of(SHARD, EPOCH)
READ, WRITE, CALL = 10, 11, 12

encode = msgspec.msgpack.encode


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWorld]:
    options = ("--partition", "range", "--nodes", "1", "--shards", "2")
    config = '[limits]\nhello_timeout_ms = 1000\nframe_timeout_ms = 1000\n[engine]\ndurability = "os"\n'
    with cluster_world(tmp_path_factory.mktemp("fuzz"), *options, config=config) as found:
        yield found


# Conversations


def framed(body: bytes) -> bytes:
    return struct.pack(">I", len(body)) + body


HELLO = [MAGIC, PROTOCOL_VERSION, "client", "fuzz", None, 0, False, None, None]
GREETING = framed(encode([CALL, 0, 0, 0, None, Op.HELLO, HELLO]))
PING = framed(encode([CALL, 2**40, 0, 0, None, Op.PING, None]))

texts = st.text("a9\0é€𝄞", max_size=10)
"""A few characters of each length: hypothesis takes seconds to learn all there are."""
keys = st.sampled_from([*[b"fuzz", b"fuzz-2", b"fx"] * 3, b""])
heads = st.tuples(
    st.integers(0, 4), st.sampled_from([0, 1 << 56]), st.sampled_from([0, 0, 0, 1]), st.none() | st.just(1000)
)
"""Id, clock, context and deadline."""
routes = st.sampled_from([ROUTE, ROUTE, ROUTE, route_of(2, EPOCH), route_of(SHARD, 7), -1])
wants = st.integers(0, 3)


def column(entries: st.SearchStrategy[Any], count: int) -> st.SearchStrategy[list[Any]]:
    return st.lists(entries, min_size=count, max_size=count)


counts = st.sampled_from([1, 1, 2, 3, 0])
sessions = st.sampled_from([*[b"l" * SESSION_ID_BYTES, b"m" * SESSION_ID_BYTES] * 3, b"short"])
numbers = st.sampled_from([1, 2, 3, 4, 5, 0])
operations_on_keys = st.sampled_from([*[(1, b"v"), (1, bytes(5000)), (2, b"")] * 2, (5, b"7"), (6, b""), (5, b"v")])
"""Kind and value."""
ttls = st.sampled_from([0, 0, 0, 0, 1, 10**6, -1])
versions = st.sampled_from([None, None, 0, 2**63])


@st.composite
def reads(draw: st.DrawFn) -> list[Any]:
    count = draw(counts)
    to_node = draw(st.booleans())
    flags = draw(st.tuples(wants, st.booleans(), st.booleans()))
    return [READ, *draw(heads), draw(column(keys, count)), draw(column(routes, count)) if to_node else None, *flags]


@st.composite
def writes(draw: st.DrawFn) -> list[Any]:
    count = draw(counts)
    apart = draw(st.booleans())
    if apart:
        write_id = st.tuples(column(sessions, count), column(numbers, count))
    else:
        write_id = st.tuples(sessions, numbers)
    rows = draw(column(operations_on_keys, count))
    kinds = bytes([kind for kind, _ in rows])
    return [
        *(WRITE, *draw(heads), *draw(st.just((None, 0)) | write_id)),
        kinds[0] if len(set(kinds)) == 1 else kinds,
        draw(column(keys, count)),
        [value for _, value in rows],
        draw(st.none() | column(routes, count)),
        draw(wants),
        apart,
        draw(st.booleans()),
        draw(ttls | column(ttls, count)),
        draw(st.none() | column(versions, count)),
    ]


counts_so_far = st.builds(
    lambda problems, left: [3, None, problems, left],
    st.lists(st.just([SHARD, "code", "message", {"start": [[]]}, ""]), max_size=2),
    st.lists(st.builds(lambda shard, key: [shard, key], st.sampled_from([SHARD, 2, 99]), keys), max_size=3),
)
claims = st.tuples(
    st.sampled_from([1, 2, 3, 3, 3, 4]),
    st.sampled_from([bytes(24), bytes(24), b""]),
    st.lists(keys, max_size=2),
    st.lists(st.integers(0, 1), max_size=2),
    st.lists(keys, max_size=1),
    st.lists(st.tuples(keys, st.none() | keys).map(list), max_size=2),
    st.sampled_from([0, 1, 1, 2001]),
    st.sampled_from([None, [], [[SHARD, EPOCH]], [[SHARD, EPOCH], [2, EPOCH]], [[SHARD, EPOCH]] * 2, [[99, 7]]]),
    st.booleans(),
    st.sampled_from([0, 2**63 - 1]),
    st.lists(st.tuples(routes, st.just(bytes(8))).map(list), max_size=2),
    st.sampled_from([0, 1000, 2**63 - 1]),
).map(list)
lock_turns = st.tuples(keys, st.sampled_from([b"w", b"", bytes(17)]), st.sampled_from([None, 0, 2**63 - 1])).map(list)
operations = st.one_of(
    st.tuples(st.just(Op.CLAIM), claims),
    st.tuples(st.just(Op.LOCK_TURN), lock_turns),
    st.builds(
        lambda start, stop, flags, limit: (Op.SCAN, [start, stop, *flags, limit, 1000, [[SHARD, EPOCH]]]),
        keys,
        st.none() | keys,
        st.tuples(st.booleans(), st.booleans()),
        st.integers(0, 5),
    ),
    st.builds(
        lambda *fields: (Op.SCAN_MANY, [*fields]),
        st.lists(st.tuples(keys, st.none() | keys, st.sampled_from([1, 2, 2**63 - 1])).map(list), max_size=2),
        st.booleans(),
        st.booleans(),
        st.sampled_from([0, 1, 1000]),
        st.booleans(),
        st.sampled_from([[], [[SHARD, EPOCH]], [[SHARD, EPOCH]] * 2]),
        st.lists(st.sampled_from([None, 0, 1]), max_size=2),
    ),
    st.builds(lambda *fields: (Op.COUNT, [*fields]), keys, st.none() | keys, st.booleans(), st.none() | counts_so_far),
    st.tuples(st.just(Op.STATUS), st.just([0, 0, [SHARD]])),
    st.builds(
        lambda name: (Op.HELLO, [*HELLO[:3], name, None, 0, False, None, b"proof"]), texts | st.just("\n" * 70_000)
    ),
    st.builds(lambda start, stop, limit: (Op.DELETE_RANGE, [start, stop, limit]), keys, keys, st.none() | st.just(2)),
    st.builds(lambda cluster, revision: (Op.ROUTES, [cluster, revision]), st.none() | texts, st.integers(0, 9)),
    st.tuples(st.just(Op.CONTEXT), st.just([1, "default", None, None])),
    st.tuples(st.sampled_from([Op.PING, Op.STATUS, Op.META_READ, Op.META_TXN, Op.META_WATCH, 99]), st.none()),
)
calls = st.builds(
    lambda head, operation, route: [CALL, *head, *operation, route], heads, operations, st.none() | st.just(ROUTE)
)
requests = st.one_of(reads(), writes(), calls)
"""Good ones, nearly, as lists."""
scalars = st.one_of(
    st.none(),
    st.booleans(),
    st.sampled_from([0, 1, -1, 7, 255, 2**31, 2**63 - 1, -(2**63), 2**64 - 1]),
    st.floats(),
    st.binary(max_size=20),
    texts,
    st.sampled_from([[], {}, [[[[]]]], {"a": {"b": None}}, [None] * 70, b"x" * 70_000, msgspec.msgpack.Ext(5, b"e")]),
)


def places(tree: Any, path: tuple[int, ...] = ()) -> list[tuple[int, ...]]:
    """The paths to everything inside nested lists."""
    found = [path] if path else []
    if isinstance(tree, list):
        for index, item in enumerate(tree):
            found += places(item, (*path, index))
    return found


@st.composite
def restructured(draw: st.DrawFn, trees: st.SearchStrategy[list[Any]]) -> bytes:
    """A structure with one to three of its parts replaced, left out or doubled."""
    tree = deepcopy(draw(trees))
    for _ in range(draw(st.integers(1, 3))):
        path = draw(st.sampled_from(places(tree) or [(0,)]))
        parent: Any = tree
        for index in path[:-1]:
            parent = parent[index]
        if not parent:
            break
        match draw(st.sampled_from(["replace", "drop", "double", "wrap"])):
            case "replace":
                parent[path[-1]] = deepcopy(draw(scalars))
            case "drop":
                del parent[path[-1]]
            case "double":
                parent.insert(path[-1], deepcopy(parent[path[-1]]))
            case "wrap":
                parent[path[-1]] = [parent[path[-1]]]
    return encode(tree)


@st.composite
def damaged(draw: st.DrawFn, bodies: st.SearchStrategy[bytes]) -> bytes:
    """A body with a few bytes changed, put in or left out."""
    body = bytearray(draw(bodies))
    for _ in range(draw(st.integers(1, 4))):
        at = draw(st.integers(0, max(0, len(body) - 1)))
        match draw(st.sampled_from(["change", "insert", "delete", "cut"])):
            case "change":
                body[at : at + 1] = bytes([draw(st.integers(0, 255))])
            case "insert":
                body[at:at] = draw(st.binary(min_size=1, max_size=8))
            case "delete":
                del body[at : at + draw(st.integers(1, 8))]
            case "cut":
                del body[at:]
    return bytes(body)


@st.composite
def lying(draw: st.DrawFn, bodies: st.SearchStrategy[bytes]) -> bytes:
    """A frame whose length is not that of its body."""
    body = draw(bodies)
    length = draw(st.sampled_from([0, 1, len(body) - 1, len(body) + 1, 4096, 1 << 24, 2**32 - 1]))
    return struct.pack(">I", max(0, length)) + body


good_bodies = requests.map(encode)
frames = st.one_of(
    good_bodies.map(framed),
    restructured(requests).map(framed),
    damaged(good_bodies).map(framed),
    lying(good_bodies),
    st.binary(max_size=40),
)
hellos = st.builds(lambda: [CALL, 0, 0, 0, None, Op.HELLO, list(HELLO)])
ordered_greeting = framed(encode([CALL, 0, 0, 0, None, Op.HELLO, [*HELLO[:6], True]]))
greetings = st.one_of(
    st.just(GREETING),
    st.just(GREETING),
    st.just(ordered_greeting),
    restructured(hellos).map(framed),
    damaged(hellos.map(encode)).map(framed),
    lying(hellos.map(encode)),
)


@st.composite
def conversations(draw: st.DrawFn) -> list[bytes]:
    """What is sent, write by write."""
    data = draw(greetings) + b"".join(draw(st.lists(frames, max_size=4))) + PING
    cuts = sorted(draw(st.lists(st.integers(0, len(data)), max_size=3)))
    return [data[start:stop] for start, stop in zip([0, *cuts], [*cuts, len(data)], strict=True)]


# What must hold


def converse(where: Address, writes: list[bytes]) -> None:
    """Send the writes, hang up, read to the end, and judge what came."""
    heard = bytearray()
    with connect(where, ANSWER_S) as peer:
        for data in writes:
            peer.sendall(data)
        peer.shutdown(socket.SHUT_WR)
        while data := peer.recv(1 << 20):
            heard += data
    if (sent := b"".join(writes)) and recognize(sent) not in ("wire", "tls", None):
        return  # it may be answered in another protocol
    decoder = FrameDecoder(64 * MIB)
    bodies = decoder.feed(bytes(heard))
    if bodies and sent[HEADER_BYTES:].startswith(VERSION_1_START):
        assert len(bodies) == 1 and (b"version_mismatch" in bodies[0] or isinstance(decode_reply(bodies[0]), Refused))
        return  # in a frame of that version
    replies = [decode_reply(body) for body in bodies]
    assert not decoder.held_bytes, "the reply stream ends inside a frame"
    codes = [reply.code if isinstance(reply, Refused) else "" for reply in replies]
    refusals = [place for place, code in enumerate(codes) if code in PROTOCOL_ERRORS and not replies[place].id]
    assert refusals in ([], [len(replies) - 1]), codes


def ask(peer: socket.socket, frame: bytes) -> object:
    """Send a request, and return its reply."""
    peer.sendall(frame)
    decoder, bodies = FrameDecoder(MIB), []
    while not bodies:
        data = peer.recv(MIB)
        assert data, "the connection was closed"
        bodies += decoder.feed(data)
    return decode_reply(bodies[0])


class Victim:
    """A process under attack, with a well-behaved client beside it."""

    def __init__(self, world: ClusterWorld, name: str) -> None:
        self._where = parse_address(world.address_of(name))
        self._process = psutil.Process(world.pid(name))
        self._db = world.client(timeout=10)
        self._logs = sorted((world.data_dir / "logs").glob("*.log"))
        self._tracebacks = self._count_tracebacks()
        self._inputs = 0
        self._warm_bytes = 0

    def attack(self, writes: list[bytes]) -> None:
        converse(self._where, writes)
        self._inputs += 1
        if self._inputs == WARM_UP:
            self._warm_bytes = self._process.memory_info().rss
        if self._inputs % 50 == 0:
            value = os.urandom(8)
            self._db.put("0-healthy", value)
            assert self._db.get("0-healthy") == value

    def check(self) -> None:
        self._db.close()
        assert self._inputs > WARM_UP
        grown = self._process.memory_info().rss - self._warm_bytes
        assert grown < GROWTH_BYTES_MAX, f"grown by {grown / MIB:.1f} MiB in {self._inputs} inputs"
        assert self._count_tracebacks() == self._tracebacks

    def _count_tracebacks(self) -> int:
        return sum(log.read_text().count("Traceback") for log in self._logs)


@pytest.mark.search
@pytest.mark.parametrize("name", TARGETS)
def test_no_conversation_does_harm(world: ClusterWorld, name: str) -> None:
    with unharmed(world, deletes=True):
        victim = Victim(world, name)

        @settings(max_examples=INPUTS, suppress_health_check=list(HealthCheck))
        @given(conversations())
        def attack(writes: list[bytes]) -> None:
            victim.attack(writes)

        attack()
        victim.check()


@pytest.mark.search
@pytest.mark.parametrize("name", TARGETS)
def test_no_claim_or_lock_turn_does_harm(world: ClusterWorld, name: str) -> None:
    """Few conversations get as far as their handlers."""
    route = ROUTE if name == "node-1" else None
    with unharmed(world):
        victim = Victim(world, name)

        @settings(max_examples=300)
        @given(claims.map(encode) | restructured(claims), lock_turns.map(encode) | restructured(lock_turns))
        def attack(claim: bytes, turn: bytes) -> None:
            payloads = {Op.CLAIM: claim, Op.LOCK_TURN: turn}
            bodies = [encode([CALL, op, 0, 0, 1000, op, msgspec.Raw(data), route]) for op, data in payloads.items()]
            with connect(parse_address(world.address_of(name)), ANSWER_S) as peer:
                replies = [ask(peer, frame) for frame in (GREETING, *map(framed, bodies))]
            assert LocalProtocolError.code not in [reply.code for reply in replies if isinstance(reply, Refused)]
            victim.attack([GREETING, PING])

        attack()
        victim.check()


@pytest.mark.parametrize("name", TARGETS)
def test_the_corpus_does_no_harm(world: ClusterWorld, name: str) -> None:
    assert CORPUS
    with unharmed(world):
        victim = Victim(world, name)
        for _ in range(1 + WARM_UP // len(CORPUS)):
            for path in CORPUS:
                data = path.read_bytes()
                greeting = [] if path.name.startswith("first-") else [GREETING]
                victim.attack([*greeting, data])
                victim.attack([*greeting, *(data[at : at + 1] for at in range(min(len(data), 200))), data[200:]])
        victim.check()


# The corpus


def corpus() -> dict[str, bytes]:
    """What the files of `fuzz_corpus` hold; `python -m tests.cluster.test_fuzz` writes them."""

    def one(*request: Any) -> bytes:
        return framed(encode(list(request)))

    def hello(*fields: Any) -> bytes:
        return one(CALL, 0, 0, 0, None, Op.HELLO, list(fields))

    def read(*columns: Any, deadline_ms: Any = None, ctx: int = 0) -> bytes:
        return one(READ, 5, 0, ctx, deadline_ms, *columns)

    def write(kinds: Any, keys: list[bytes], values: list[bytes], *more: Any) -> bytes:
        return one(WRITE, 5, 0, 0, None, None, 0, kinds, keys, values, [ROUTE] * len(keys), *more)

    def ping(request_id: Any, clock: Any = 0) -> bytes:
        return one(CALL, request_id, clock, 0, None, Op.PING, None)

    call_head = b"\x97\x0c\x05\x00\x00\xc0\x02"
    read_head = b"\x96\x0a\x05\x00\x00\xc0"
    count_head = b"\x97\x0c\x05\x00\x00\xc0\x0d\x94\xc4\x00\xc0\xc2\x94\x00\xc0"
    greeting = GREETING[4:]
    keys = [b"fuzz"]
    return {
        "first-http-request": b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        "first-tls-client-hello": bytes.fromhex("1603010200010001fc0303") + bytes(500),
        "first-redis-ping": b"*1\r\n$4\r\nPING\r\n",
        "first-nothing": b"",
        "first-length-of-4-gib": b"\xff\xff\xff\xff",
        "first-length-just-over-the-hello-limit": struct.pack(">I", 4097) + bytes(64),
        "first-half-a-length": b"\x00\x00",
        "first-hello-cut-short": GREETING[:-3],
        "first-hello-with-bytes-after-it": framed(greeting + b"more"),
        "first-hello-of-version-9": framed(greeting.replace(b"shardkv\x02", b"shardkv\x09")),
        "first-hello-in-the-frames-of-version-1": one(
            1, [[0, 0, 0, None, None, None, [MAGIC, 1, "client", "old", None, 0, None, False]]]
        ),
        "first-hello-of-another-cluster": hello(*HELLO[:4], "other", 0),
        "first-hello-of-no-known-role": hello(MAGIC, PROTOCOL_VERSION, "admin", "x", None, 0),
        "first-hello-not-utf8": framed(greeting.replace(b"fuzz", b"\xff\xfe\xff\xfe")),
        "first-hello-twice": GREETING * 2,
        "first-read-before-any-hello": read(keys, [ROUTE]),
        "then-empty-frame": framed(b""),
        "then-thousand-empty-frames": framed(b"") * 1000,
        "then-thousand-empty-arrays": framed(encode([])) * 1000,
        "then-second-hello": GREETING,
        "then-kind-of-frame-99": one(99, 5, 0, 0, None),
        "then-reply": one(20, 5, 0, [None]),
        "then-clock-of-minus-one": ping(5, -1),
        "then-clock-beyond-64-bits": framed(b"\x97\x0c\x05\xcf" + b"\xff" * 8 + b"\x00\xc0\x02\xc0"),
        "then-array-of-4-thousand-million-keys": framed(read_head + b"\xdd\xff\xff\xff\xff"),
        "then-one-key-too-many-to-decode": framed(read_head + b"\xdd" + struct.pack(">I", 1_000_001) + bytes(64)),
        "then-bytes-of-4-gib": framed(call_head + b"\xc6\xff\xff\xff\xff"),
        "then-3000-nested-arrays": framed(b"\x91" * 3000 + b"\xc0"),
        "then-payload-of-1500-nested-maps": framed(call_head + b"\x81\x01" * 1500 + b"\xc0"),
        "then-payload-of-3000-nested-arrays": framed(call_head + b"\x91" * 3000 + b"\xc0"),
        "then-map-with-one-key-twice": framed(call_head + b"\x82\x01\x02\x01\x03"),
        "then-nan-as-id": ping(float("nan")),
        "then-one-id-for-two-requests": one(CALL, 5, 0, 0, None, Op.SCAN, None) * 2,
        "then-id-of-the-hello": one(READ, 0, 0, 0, None, keys, [ROUTE]),
        "then-ids-at-the-ends": ping(-(2**63)) + ping(2**64 - 1),
        "then-deadline-of-zero": read(keys, [ROUTE], deadline_ms=0),
        "then-deadline-of-minus-one": read(keys, [ROUTE], deadline_ms=-1),
        "then-deadline-of-ages": read(keys, [ROUTE], deadline_ms=2**64 - 1),
        "then-route-of-minus-one": read(keys, [-1]),
        "then-fewer-routes-than-keys": read(keys * 2, [ROUTE]),
        "then-context-nobody-registered": read(keys, [ROUTE], ctx=77),
        "then-operation-of-minus-one": one(CALL, 5, 0, 0, None, -1, None),
        "then-read-of-10001-keys": read([b"k"] * 10_001, [ROUTE] * 10_001),
        "then-write-with-fewer-values-than-keys": write(1, keys * 2, [b"v"]),
        "then-write-with-fewer-numbers-than-rows": one(
            *(WRITE, 5, 0, 0, None, [b"l" * SESSION_ID_BYTES] * 2, [1], 1, keys * 2, [b"v"] * 2, [ROUTE] * 2, 0, True)
        ),
        "then-write-with-a-session-and-no-number": one(
            *(WRITE, 5, 0, 0, None, [b"l" * SESSION_ID_BYTES], [], 1, keys, [b"v"], [ROUTE], 0, True)
        ),
        "then-write-of-kind-3": write(3, keys, [b"v"]),
        "then-delete-with-a-value": write(2, keys, [b"v"]),
        "then-incr-beside-a-put": write(b"\5\1", keys * 2, [b"1"] * 2),
        "then-nothing-but-a-check": write(6, keys, [b""], 0, False, False, 0, [0]),
        "then-scan-the-wrong-way-round": one(
            CALL, 5, 0, 0, None, Op.SCAN, [b"b", b"a", False, False, 1, 1000, [[SHARD, EPOCH]]]
        ),
        "then-scan-of-a-shard-twice": one(
            CALL, 5, 0, 0, None, Op.SCAN, [b"", None, False, False, 1, 1000, [[SHARD, EPOCH]] * 2]
        ),
        "then-count-with-problems-of-any-form": framed(count_head + encode([None, 7, [[]] * 99]) + b"\x90"),
        "then-count-with-a-shard-left-100-times": framed(count_head + b"\x90" + encode([[SHARD, b""]] * 100)),
        "then-write-to-the-shard-of-other-keys": write(1, [b"zz"], [b"v"]),
        "then-frame-that-never-ends": struct.pack(">I", 1 << 20) + bytes(100),
        "then-length-just-over-the-limit": struct.pack(">I", 32 * MIB + 1),
    }


def test_the_corpus_is_what_its_names_say() -> None:
    assert {path.name: path.read_bytes() for path in CORPUS} == corpus()


if __name__ == "__main__":
    for name, data in corpus().items():
        (Path(__file__).parent / "fuzz_corpus" / name).write_bytes(data)
