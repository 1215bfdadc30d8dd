"""Peers that break the rules, on the sockets of all three kinds of process: refused in words, and nobody else suffers.

Every test ends with `unharmed`: the same processes run, none was restarted, what was written before is still there.
"""

import contextlib
import random
import select
import socket
import struct
import threading
import time
from collections.abc import Iterator
from typing import Any

import msgspec
import psutil
import pytest

from shardkv import Client
from shardkv.errors import ShardKVError
from shardkv.wire.frames import (
    Call,
    RawAnswer,
    Read,
    Refused,
    Request,
    Values,
    Write,
    Written,
    encode,
    route_of,
)
from shardkv.wire.messages import (
    NOTHING,
    Context,
    Count,
    MetaWatch,
    Op,
    ScanRequest,
)
from tests.cluster.strangers import (
    ANSWER_S,
    EPOCH,
    FRAME_BYTES_MAX,
    MIB,
    PROCESSES,
    SHARD,
    Stranger,
    call,
    frame,
    hello,
    is_sentence,
    read,
    to_node,
    unharmed,
)
from tests.worlds.cluster import ClusterWorld, cluster_world
from tests.worlds.waiting import until

CONFIG = """
[limits]
hello_timeout_ms = 500
"""
SHARDS = [[SHARD, EPOCH]]
SESSION = bytes(range(16))


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWorld]:
    with cluster_world(
        tmp_path_factory.mktemp("hostile"), "--partition", "range", "--nodes", "1", "--shards", "2", config=CONFIG
    ) as found:
        yield found


@pytest.fixture(autouse=True)
def nobody_suffers(world: ClusterWorld) -> Iterator[None]:
    with unharmed(world):
        yield


def write(keys: list[bytes], values: list[bytes], kinds: int | bytes = 1, **columns: Any) -> Write:
    """`columns`: those that most writes do without."""
    sessions, numbers = columns.pop("sessions", None), columns.pop("numbers", 0)
    return Write(7, 0, 0, None, sessions, numbers, kinds, keys, values, **columns)


# What is not the protocol

LEVELS = 1_000_000
"""More than Python decodes, which is what the stack has room for."""
NESTED = b"\x91" * LEVELS + b"\xc0"
CALL_HEAD = b"\x97\x0c\x05\x00\x00\xc0\x02"
"""A CALL up to its payload."""
READ_HEAD = b"\x96\x0a\x05\x00\x00\xc0"
"""A READ up to its keys."""
PING = encode(call(Op.PING, NOTHING))
BROKEN = {
    "garbage": b"\xff" + random.Random(1).randbytes(3000),
    "http": b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "tls": bytes.fromhex("1603010200010001fc0303") + bytes(500),
    "giant length": b"\xff\xff\xff\xff",
    "just over the limit": struct.pack(">I", FRAME_BYTES_MAX + 1),
    "empty frame": frame(b""),
    "not an array": frame(encode({"op": "get"})),
    "an empty array": frame(encode([])),
    "a kind of frame that does not exist": frame(encode([99, 5, 0, 0, None])),
    "a reply": frame(encode([22, 5, 0, None])),
    "truncated request": frame(PING[:-3]),
    "more than a request": frame(PING + b"more"),
    "nested request": frame(NESTED),
    "nested keys": frame(READ_HEAD + NESTED),
    "nested payload": frame(CALL_HEAD + NESTED),
    "nested maps": frame(CALL_HEAD + b"\x81\x01" * LEVELS + b"\xc0"),
    "array of 4 thousand millions": frame(READ_HEAD + b"\xdd\xff\xff\xff\xff"),
    "bytes of 4 GiB": frame(CALL_HEAD + b"\xc6\xff\xff\xff\xff"),
    "id that is no number": frame(encode([12, "seven", 0, 0, None, 2, None])),
}


@pytest.mark.parametrize("name", PROCESSES)
@pytest.mark.parametrize("greet", [False, True], ids=["before hello", "after hello"])
def test_what_is_not_the_protocol_gets_one_sentence_and_is_closed(world: ClusterWorld, name: str, greet: bool) -> None:
    for what, sent in BROKEN.items():
        if (what, name, greet) == ("http", "router-1", False):  # answered in HTTP
            continue
        with Stranger(world, name, greet=greet) as stranger:
            stranger.socket.sendall(sent)
            assert stranger.closing_error().code in {"protocol_remote", "frame_too_large"}, what


@pytest.mark.parametrize("name", PROCESSES)
def test_a_deep_payload_of_megabytes_is_refused(world: ClusterWorld, name: str) -> None:
    with Stranger(world, name, greet=True) as stranger:
        stranger.socket.sendall(frame(CALL_HEAD + b"\x91" * (4 * MIB) + b"\xc0"))
        assert "nested too deeply" in stranger.closing_error().message


@pytest.mark.parametrize("name", PROCESSES)
def test_only_a_good_hello_opens_a_connection(world: ClusterWorld, name: str) -> None:
    greetings = {
        hello(magic="redis"): "protocol_remote",
        hello(protocol=1): "version_mismatch",
        hello(role="admin"): "protocol_remote",
        hello(role="router", cluster="another"): "cluster_mismatch",
        frame(PING): "protocol_remote",
        frame(encode(read(b"0-before"))): "protocol_remote",
        frame(encode(call(Op.HELLO, [1], request_id=0))): "protocol_remote",
    }
    for sent, code in greetings.items():
        with Stranger(world, name, greet=False) as stranger:
            stranger.socket.sendall(sent)
            assert stranger.closing_error().code == code
    with Stranger(world, name, greet=True) as stranger:
        stranger.socket.sendall(hello())
        assert stranger.closing_error().code == "protocol_remote"


@pytest.mark.parametrize("name", PROCESSES)
def test_half_a_frame_and_a_vanished_peer_disturb_nobody(world: ClusterWorld, name: str) -> None:
    for greet in (False, True):
        for part in (PING[:1], frame(PING)[:2], frame(PING)[:-1], struct.pack(">I", 4000) + bytes(100)):
            with Stranger(world, name, greet=greet) as stranger:
                stranger.socket.sendall(part)
            with Stranger(world, name, greet=greet) as stranger:
                stranger.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                stranger.socket.sendall(part)


@pytest.mark.parametrize("name", PROCESSES)
def test_a_frame_in_single_bytes_is_understood(world: ClusterWorld, name: str) -> None:
    with Stranger(world, name, greet=True) as stranger:
        for number in frame(PING):
            stranger.socket.sendall(bytes([number]))
        assert stranger.answer().id == 7


# Requests that are none

BAD_REQUESTS: dict[str, tuple[Request, str]] = {
    "unknown operation": (call(99, None), "unknown_operation"),
    "negative operation": (call(-1, None), "unknown_operation"),
    "huge operation": (call(2**64 - 1, None), "unknown_operation"),
    "metadata operation": (call(Op.META_READ, [""]), "unknown_operation"),
    "read of nothing": (read(), "invalid_argument"),
    "empty key": (read(b""), "invalid_key"),
    "long key": (read(bytes(65537)), "key_too_large"),
    "too many keys": (read(*[b"k"] * 10_001), "batch_too_large"),
    "fewer kinds than keys": (write([b"a", b"b"], [b"", b""], b"\1"), "invalid_argument"),
    "more kinds than keys": (write([b"a", b"b"], [b"", b""], b"\1\1\1"), "invalid_argument"),
    "unknown kind": (write([b"a"], [b"v"], 3), "invalid_argument"),
    "unknown kind among others": (write([b"a", b"b"], [b"v", b"v"], b"\1\4"), "invalid_argument"),
    "huge kind": (write([b"a"], [b"v"], 2**64 - 1), "invalid_argument"),
    "fewer values than keys": (write([b"a"], []), "invalid_argument"),
    "write of nothing": (write([], []), "invalid_argument"),
    "large value": (write([b"a"], [bytes(16 * MIB + 1)]), "value_too_large"),
    "a good put beside a bad one": (write([b"0-before", b""], [b"lost", b""]), "invalid_key"),
    "too many puts": (write([b"0-before"] * 10_001, [b"lost"] * 10_001), "batch_too_large"),
    "delete with a value": (write([b"a"], [b"v"], 2), "invalid_argument"),
    "short session": (write([b"a"], [b"v"], sessions=b"short", numbers=1), "invalid_argument"),
    "write number 0": (write([b"a"], [b"v"], sessions=SESSION, numbers=0), "invalid_argument"),
    "a number for each row of one write": (
        write([b"a", b"b"], [b"v", b"v"], sessions=[SESSION] * 2, numbers=[1, 2]),
        "invalid_argument",
    ),
    "one number for two writes": (
        write([b"a", b"b"], [b"v", b"v"], sessions=SESSION, numbers=1, apart=True),
        "invalid_argument",
    ),
    "fewer versions than keys": (write([b"a"], [b"v"], expected=[]), "invalid_argument"),
    "negative version": (write([b"a"], [b"v"], expected=[-1]), "invalid_argument"),
    "check of no key": (write([b"a", b""], [b"v", b""], b"\1\6", expected=[None, 0]), "invalid_key"),
    "check without a version": (write([b"a", b"b"], [b"v", b""], b"\1\6"), "invalid_argument"),
    "nothing but a check": (write([b"a"], [b""], 6, expected=[0]), "invalid_argument"),
    "failed condition": (write([b"0-before"], [b""], 2, expected=[0]), "condition_failed"),
    "endless time to live": (write([b"a"], [b"v"], ttl_ms=2**63), "invalid_argument"),
    "negative time to live": (write([b"a"], [b"v"], ttl_ms=-2), "invalid_argument"),
    "put that keeps its time to live": (write([b"a"], [b"v"], ttl_ms=-1), "invalid_argument"),
    "delete with a time to live": (write([b"a"], [b""], 2, ttl_ms=5), "invalid_argument"),
    "fewer times to live than keys": (write([b"a", b"b"], [b"v", b"v"], ttl_ms=[5]), "invalid_argument"),
    "incr by text": (write([b"a"], [b"one"], 5), "invalid_argument"),
    "incr by too much": (write([b"a"], [b"1" * 30], 5), "invalid_argument"),
    "incr of several": (write([b"a", b"b"], [b"1", b"1"], 5), "invalid_argument"),
    "incr among puts": (write([b"a", b"b"], [b"1", b"1"], b"\5\1"), "invalid_argument"),
    "incr of text": (write([b"0-before"], [b"1"], 5), "invalid_number"),
    "count of nothing": (call(Op.COUNT, None), "invalid_argument"),
    "count backwards": (call(Op.COUNT, [b"b", b"a"]), "invalid_range"),
    "count from a long key": (call(Op.COUNT, [bytes(70_000), None]), "key_too_large"),
    "delete of a range backwards": (call(Op.DELETE_RANGE, [b"b", b"a", None]), "invalid_range"),
    "delete of a range of no keys": (call(Op.DELETE_RANGE, [b"", None, 0]), "invalid_argument"),
    "delete of a range of fewer keys": (call(Op.DELETE_RANGE, [b"", None, -1]), "invalid_argument"),
    "delete of a range without a limit's place": (call(Op.DELETE_RANGE, [b"", None]), "invalid_argument"),
    "scan of no rows": (call(Op.SCAN, [b"", None, False, False, 0, 1000, SHARDS]), "invalid_argument"),
    "scan of fewer rows": (call(Op.SCAN, [b"", None, False, False, -1, 1000, SHARDS]), "invalid_argument"),
    "scan in no bytes": (call(Op.SCAN, [b"", None, False, False, 1, 0, SHARDS]), "invalid_argument"),
    "scan backwards": (call(Op.SCAN, [b"b", b"a", False, False, 1, 1000, SHARDS]), "invalid_range"),
    "scan from a long key": (call(Op.SCAN, [bytes(70_000), None, False, False, 1, 1, SHARDS]), "key_too_large"),
}

MALFORMED_ROWS = {
    "keys that are a map": [10, 7, 0, 0, None, {"keys": []}],
    "keys of text": [10, 7, 0, 0, None, ["text"]],
    "no keys": [10, 7, 0, 0, None],
    "millions of keys": [10, 7, 0, 0, None, [b"k"] * 1_000_001],
    "a want that is text": [10, 7, 0, 0, None, [b"a"], None, "versions"],
    "a session that is a number": [11, 7, 0, 0, None, 1, 2, 1, [b"a"], [b"v"]],
    "no values": [11, 7, 0, 0, None, None, 0, 1, [b"a"]],
    "versions of text": [11, 7, 0, 0, None, None, 0, 1, [b"a"], [b"v"], None, 0, False, False, 0, ["new"]],
}


@pytest.mark.parametrize("name", ["router-1", "node-1"])
def test_a_bad_request_is_refused_and_the_connection_stays(world: ClusterWorld, name: str) -> None:
    with Stranger(world, name, greet=True) as stranger:
        for what, (request, expected) in BAD_REQUESTS.items():
            code, message = stranger.refusal(to_node(request) if name == "node-1" else request)
            assert code == expected, f"{what}: {message}"
            assert is_sentence(message), f"{what}: {message}"
        assert stranger.ask(call(Op.PING, NOTHING)).id == 7


@pytest.mark.parametrize("name", PROCESSES)
def test_columns_of_a_wrong_type_end_the_connection(world: ClusterWorld, name: str) -> None:
    for what, sent in MALFORMED_ROWS.items():
        with Stranger(world, name, greet=True) as stranger:
            stranger.send(sent)
            assert stranger.closing_error().code == "protocol_remote", what


def test_a_node_answers_only_for_the_shards_and_epochs_it_owns(world: ClusterWorld) -> None:
    shards = [(0, 1), (77, 1), (-1, 1), (2**39, 1), (SHARD, 0), (SHARD, 2**24 - 1)]
    with Stranger(world, "node-1", greet=True) as stranger:
        for routes in ([-(2**63)], [0], [2**64 - 1], *([route_of(*shard)] for shard in shards)):
            reply = stranger.ask(write([b"0-before"], [b""], routes=routes))
            assert isinstance(reply, Written)
            assert [problem.places for problem in reply.problems] == [[0]]
            assert reply.problems[0].code in {"wrong_shard", "stale_epoch"}
            asked = Read(7, 0, 0, None, [b"0-before"], routes)
            assert stranger.refusal(asked)[0] == reply.problems[0].code
        for missing in (None, [], [route_of(SHARD, EPOCH)] * 2):
            assert stranger.refusal(write([b"0-before"], [b""], routes=missing))[0] == "invalid_argument"
        unowned: list[list[tuple[int, int]] | None] = [None, [], [(SHARD, EPOCH), (77, 1)], [(SHARD, 9)]]
        for some in unowned:
            assert isinstance(stranger.ask(call(Op.SCAN, ScanRequest(b"", None, False, False, 1, 1000, some))), Refused)


@pytest.mark.parametrize("name", PROCESSES)
def test_clocks_and_ids_at_their_limits_are_borne(world: ClusterWorld, name: str) -> None:
    for clock in (0, -(2**63), 2**64 - 1):
        with Stranger(world, name, greet=True) as stranger:
            for request_id in (0, -(2**63), 2**64 - 1):
                reply = stranger.ask(Call(request_id, clock, 0, None, Op.PING, NOTHING))
                assert isinstance(reply, RawAnswer)
                assert reply.id == request_id


@pytest.mark.parametrize("name", ["router-1", "node-1"])
def test_an_unregistered_context_and_an_unknown_keyspace_are_refused(world: ClusterWorld, name: str) -> None:
    with Stranger(world, name, greet=True) as stranger:
        if name == "router-1":
            assert stranger.refusal(read(b"0-before", ctx=9))[0] == "invalid_argument"
            assert isinstance(stranger.ask(call(Op.CONTEXT, Context(5, "nowhere", None, None))), RawAnswer)
            code, message = stranger.refusal(read(b"0-before", ctx=5))
            assert code == "unknown_keyspace"
            assert "nowhere" in message
        assert stranger.refusal(call(Op.CONTEXT, ["x"]))[0] == "invalid_argument"


def test_the_longest_deadline_gets_an_answer(world: ClusterWorld) -> None:
    with Stranger(world, "router-1", greet=True) as stranger:
        assert isinstance(stranger.ask(read(b"0-before", ms=2**64 - 1)), Values)


def test_a_watch_from_an_impossible_revision_is_refused_in_words(world: ClusterWorld) -> None:
    with Stranger(world, "meta", greet=True) as stranger:
        reply = stranger.ask(call(Op.META_WATCH, MetaWatch(2**64 - 1, 10)))
        assert not isinstance(reply, Refused) or reply.code != "protocol_local"


@pytest.mark.parametrize("name", PROCESSES)
def test_text_that_is_not_utf8_is_refused_in_words(world: ClusterWorld, name: str) -> None:
    with Stranger(world, name, greet=True) as stranger:
        code, message = stranger.refusal(call(Op.CONTEXT, msgspec.Raw(b"\x94\x05\xa2\xff\xfe\xc0\xc0")))
        assert code == "invalid_argument", message


@pytest.mark.parametrize("name", PROCESSES)
def test_a_hello_that_is_not_utf8_is_refused_in_words(world: ClusterWorld, name: str) -> None:
    with Stranger(world, name, greet=False) as stranger:
        stranger.socket.sendall(hello().replace(b"stranger", b"\xff\xfetrange"))
        assert stranger.closing_error().code == "protocol_remote"


# Peers that say nothing, or too little


def test_who_never_says_hello_is_dropped(world: ClusterWorld) -> None:
    with contextlib.ExitStack() as stack:
        strangers = [stack.enter_context(Stranger(world, name, greet=False)) for name in PROCESSES * 2]
        for half in strangers[:3]:
            half.socket.sendall(hello()[:10])
        for stranger in strangers:
            assert "No hello came" in stranger.closing_error().message


@pytest.mark.long
def test_a_hello_in_drops_is_dropped_too(world: ClusterWorld) -> None:
    with contextlib.ExitStack() as stack:
        waiting = {name: stack.enter_context(Stranger(world, name, greet=False)) for name in PROCESSES}
        end = time.monotonic() + ANSWER_S
        for number in hello(cluster="c" * 3000):
            for name, slow in list(waiting.items()):
                slow.socket.sendall(bytes([number]))
                if select.select([slow.socket], [], [], 0.02)[0]:
                    assert slow.closing_error().code == "protocol_remote"
                    del waiting[name]
            if time.monotonic() > end or not waiting:
                break
        assert not waiting, f"still waiting for the end of the hello: {list(waiting)}"


@pytest.mark.parametrize("name", PROCESSES)
def test_who_stops_sending_is_let_go(world: ClusterWorld, name: str) -> None:
    with Stranger(world, name, greet=True) as stranger:
        stranger.socket.shutdown(socket.SHUT_WR)
        assert stranger.closed()


@pytest.mark.long
@pytest.mark.parametrize("name", PROCESSES)
def test_five_hundred_connections_at_once(world: ClusterWorld, name: str) -> None:
    with contextlib.ExitStack() as stack:
        strangers = [stack.enter_context(Stranger(world, name, greet=True)) for _ in range(500)]
        for stranger in strangers:
            stranger.send(call(Op.PING, NOTHING))
        assert all(isinstance(stranger.answer(), RawAnswer) for stranger in strangers)
        with world.client(timeout=5) as db:
            assert db.get("0-before")


# Peers that never read


class Memory:
    """The largest resident size of each process while this runs."""

    def __init__(self, world: ClusterWorld) -> None:
        self._processes = {name: psutil.Process(world.pid(name)) for name in PROCESSES}
        self._start = self._now()
        self._most = dict(self._start)
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)

    def __enter__(self) -> Memory:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ending.set()
        self._thread.join()

    def grown_bytes(self) -> int:
        """By how much the process that grew most did so."""
        return max(self._most[name] - self._start[name] for name in PROCESSES)

    def _now(self) -> dict[str, int]:
        return {name: process.memory_info().rss for name, process in self._processes.items()}

    def _watch(self) -> None:
        while not self._ending.wait(0.005):
            self._most = {name: max(size, self._most[name]) for name, size in self._now().items()}


@pytest.fixture(scope="module")
def megabyte(world: ClusterWorld) -> bytes:
    """A key with a value of 1 MiB."""
    with world.client(timeout=10) as db:
        db.put("0-megabyte", random.Random(2).randbytes(MIB))
    return b"0-megabyte"


@pytest.mark.parametrize("name", [pytest.param("router-1", marks=pytest.mark.long), "node-1"])
def test_hundreds_of_big_gets_nobody_reads_are_not_kept(world: ClusterWorld, name: str, megabyte: bytes) -> None:
    asked = [read(megabyte, request_id=number) for number in range(1, 601)]
    with Memory(world) as memory, Stranger(world, name, greet=True) as greedy, world.client(timeout=20) as db:
        greedy.socket.settimeout(0.2)
        with contextlib.suppress(TimeoutError, ConnectionError):
            for one in asked:
                greedy.send(to_node(one) if name == "node-1" else one)
        assert db.get("0-before")
    assert memory.grown_bytes() < 250 * MIB, f"{memory.grown_bytes() // MIB} MiB"


def test_hundreds_of_big_gets_sent_at_once_are_not_kept(world: ClusterWorld, megabyte: bytes) -> None:
    asked = b"".join(frame(encode(read(megabyte, request_id=number))) for number in range(1, 601))
    with Memory(world) as memory, Stranger(world, "router-1", greet=True) as greedy, world.client(timeout=20) as db:
        greedy.socket.sendall(asked)
        assert db.get("0-before")
    assert memory.grown_bytes() < 250 * MIB, f"{memory.grown_bytes() // MIB} MiB"


def test_a_slow_reader_gets_all_it_asked_for(world: ClusterWorld, megabyte: bytes) -> None:
    with Stranger(world, "router-1", greet=True) as slow, world.client(timeout=5) as db:
        for number in range(1, 41):
            slow.send(read(megabyte, request_id=number))
        answered: set[int] = set()
        while len(answered) < 40:
            reply = slow.answer()
            assert isinstance(reply, Values), reply
            answered.add(reply.id)
            assert db.get("0-before")
        assert answered == set(range(1, 41))


@pytest.mark.parametrize("apart", [False, True], ids=["one read", "rows apart"])
def test_one_read_of_a_large_value_many_times_is_refused_cheaply(
    world: ClusterWorld, megabyte: bytes, apart: bool
) -> None:
    with Memory(world) as memory, Stranger(world, "router-1", greet=True) as greedy:
        code, _ = greedy.refusal(Read(7, 0, 0, None, [megabyte] * 300, apart=apart))
        assert code == "batch_too_large"
    assert memory.grown_bytes() < 150 * MIB, f"{memory.grown_bytes() // MIB} MiB"


@pytest.mark.long
def test_many_reads_of_a_large_value_do_not_cut_the_router_off(world: ClusterWorld) -> None:
    with world.client(timeout=20) as db:
        db.put("0-large", bytes(15 * MIB))
        for _ in range(100):  # replies are small, as a rule
            db.get("0-before")
    with contextlib.ExitStack() as stack:
        greedy = [stack.enter_context(Stranger(world, "router-1", greet=True)) for _ in range(4)]
        for one in greedy:
            one.socket.sendall(b"".join(frame(encode(read(b"0-large", request_id=n, ms=20_000))) for n in (1, 2, 3)))
        for one in greedy * 3:
            reply = one.answer()
            assert isinstance(reply, Values), reply
    assert "slow_reader_closed peer=router-1" not in (world.data_dir / "logs" / "node-1.log").read_text()


def test_contexts_of_a_megabyte_are_not_kept(world: ClusterWorld) -> None:
    with Memory(world) as memory, Stranger(world, "router-1", greet=True) as greedy:
        for number in range(1, 201):
            greedy.ask(call(Op.CONTEXT, Context(number, "k" * MIB, None, None)))
    assert memory.grown_bytes() < 100 * MIB, f"{memory.grown_bytes() // MIB} MiB"


@pytest.mark.parametrize("op", [None, Op.SCAN], ids=["reads", "scans"])
def test_one_greedy_peer_does_not_hold_up_the_others(world: ClusterWorld, op: Op | None, megabyte: bytes) -> None:
    scan = ScanRequest(megabyte, None, False, False, 1 << 40, 1 << 40, None)
    asked: list[Request] = [
        read(megabyte, request_id=number) if op is None else call(op, scan, request_id=number)
        for number in range(1, 601)
    ]
    answered = 0

    def read_all() -> None:
        nonlocal answered
        with contextlib.suppress(OSError, AssertionError, ValueError):
            while answered < len(asked):
                greedy.answer()
                answered += 1

    with world.client(timeout=20) as db, Stranger(world, "router-1", greet=True) as greedy:
        db.get("0-before")
        for one in asked[:16]:  # until it knows the size of the replies, a router admits more the slower its node is
            greedy.send(one)
            greedy.answer()
        reading = threading.Thread(target=read_all, daemon=True)
        reading.start()
        greedy.socket.sendall(b"".join(frame(encode(one)) for one in asked))
        until(lambda: answered)
        before = answered
        db.get("0-before")
        db.get("0-before")
        assert answered - before < 150, "two gets waited for hundreds of replies to another"
        greedy.socket.shutdown(socket.SHUT_RDWR)
        reading.join()


@pytest.mark.parametrize(
    ("op", "asked"),
    [
        (Op.COUNT, Count(b"", None)),
        pytest.param(Op.SCAN, ScanRequest(b"", None, False, True, 10_000, MIB, None), marks=pytest.mark.long),
    ],
    ids=["counts", "scans"],
)
def test_hundreds_of_long_calls_do_not_hold_up_a_read(world: ClusterWorld, op: Op, asked: Any) -> None:
    calls = [call(op, asked, request_id=number) for number in range(1, 301)]
    with world.client(timeout=20) as db, Stranger(world, "router-1", greet=True) as greedy:
        for part in range(2):
            db.put_many({b"1-%d-%d" % (part, number): b"" for number in range(5000)})
        greedy.socket.sendall(b"".join(frame(encode(one)) for one in calls))
        greedy.answer()
        began = time.monotonic()
        for _ in range(3):
            db.get("0-before")
        read_s = time.monotonic() - began
        for _ in calls[1:]:
            greedy.answer()
        assert read_s < (time.monotonic() - began) / 4


# Noise


def send_noise(world: ClusterWorld, seed: int) -> None:
    """Good requests with a few bytes changed at random, at every process."""
    rng = random.Random(seed)
    requests: list[Request] = [
        read(b"0-before", b"z-before"),
        write([b"noise"], [b"1"], 5, sessions=SESSION, numbers=1),
        call(Op.SCAN, ScanRequest(b"a", b"z", True, False, 5, 1000, [(SHARD, EPOCH)])),
        call(Op.CONTEXT, Context(1, "default", None, None)),
        call(Op.STATUS, None),
        call(Op.META_READ, ["nodes/"]),
        call(Op.META_WATCH, MetaWatch(0, 1)),
    ]
    good = [encode(one) for request in requests for one in (request, to_node(request))]
    for name in PROCESSES:
        for _ in range(60):
            body = bytearray(rng.choice(good))
            for _ in range(rng.randrange(1, 4)):
                body[rng.randrange(len(body))] = rng.randrange(256)
            with Stranger(world, name, greet=True) as stranger, contextlib.suppress(ConnectionError):
                stranger.socket.sendall(frame(bytes(body)) + frame(PING))


def test_noise_does_no_harm(world: ClusterWorld) -> None:
    send_noise(world, 3)
    with world.client(timeout=5) as db:
        assert db.ping() < 5000


def test_noise_leaves_no_traceback_in_the_logs(world: ClusterWorld) -> None:
    logs = sorted((world.data_dir / "logs").glob("*.log"))
    before = [log.read_text().count("Traceback") for log in logs]
    send_noise(world, 4)
    with world.client(timeout=5) as db:
        db.ping()
    assert [log.read_text().count("Traceback") for log in logs] == before


def test_a_client_of_a_port_that_talks_nonsense_says_so() -> None:
    """The other way round: our client against something that is no router."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]

        def talk() -> None:
            with contextlib.suppress(OSError):
                while True:
                    peer, _ = listener.accept()
                    with peer:
                        peer.sendall(b"220 mail.example ESMTP\r\n")

        threading.Thread(target=talk, daemon=True).start()
        start = time.monotonic()
        with Client(f"127.0.0.1:{port}", timeout=0.4) as db, pytest.raises(ShardKVError) as caught:
            db.get("key")
        assert time.monotonic() - start < ANSWER_S / 2
        assert f"127.0.0.1:{port}" in str(caught.value)
