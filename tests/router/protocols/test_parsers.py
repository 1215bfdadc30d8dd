"""Seeded properties of the parsers, alone and inside a router. With --long, each is fuzzed for five minutes."""

import contextlib
import inspect
import json
import random
import socket
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import psutil
import pytest

from shardkv import json_values
from shardkv.errors import InvalidArgument, RemoteProtocolError
from shardkv.json_values import decode_value, encode_value, parse_json
from shardkv.limits import DEFAULT_LIMITS, MIB
from shardkv_router.protocols import long_json
from shardkv_router.protocols.redis.parser import Parser
from shardkv_router.protocols.redis.patterns import Pattern
from shardkv_router.protocols.redis.table import COMMANDS
from tests.cases import seeds
from tests.router.protocols.commands import WORDS
from tests.router.protocols.conftest import FAST
from tests.router.protocols.peers import JsonPeer, RedisPeer, pack
from tests.worlds.cluster import cluster_world
from tests.worlds.damage import PIECES, damaged

CONVERSATIONS = 1000
ARGUMENTS = [*(word for words in WORDS.values() for word in words), "MATCH", "COUNT", "IFEQ", "REV", "AUTH", "SETNAME"]


def cut(rng, data):
    ends = sorted(rng.randrange(len(data) + 1) for _ in range(rng.randrange(5)))
    return [data[start:stop] for start, stop in zip([0, *ends], [*ends, len(data)], strict=True)]


def parsed(pieces):
    """Return the commands in these pieces, followed by the error, if any."""
    parser, found = Parser(DEFAULT_LIMITS), []
    try:
        for piece in pieces:
            parser.buffer += piece
            while (commands := parser.take()) is not None:
                found += map(list, commands)
    except RemoteProtocolError as error:
        found.append(error.message)
    return found


def json_value(rng, depth=0):
    match rng.randrange(5 if depth < 4 else 3):
        case 0:
            return rng.choice([True, 0, -1.5, 2**70, [None]])
        case 1 | 2:
            return "".join(rng.choices('z[{"\\,é𝄞\n', k=rng.randrange(5)))
        case 3:
            return [json_value(rng, depth + 1) for _ in range(rng.randrange(3))]
    return {'["' * number: json_value(rng, depth + 1) for number in range(rng.randrange(3))}


def depth_of(value):
    inner = list(value.values()) if isinstance(value, dict) else value
    return 1 + max(map(depth_of, inner), default=0) if isinstance(inner, list) else 0


def check_resp(rng):
    widths = rng.choices([1, 2, 3], k=2)
    commands = [
        [b"".join(rng.choices(PIECES, k=rng.randrange(3))) for _ in range(rng.choice(widths))] for _ in range(4)
    ]
    data = b"".join(map(pack, commands))
    assert parsed(cut(rng, data)) == commands
    data = damaged(rng, rng.choice([b"", b"set 'a\\'' \"\\x41\"\n"]) + data)
    assert parsed(cut(rng, data)) == parsed([data]), data


def check_json(rng):
    value = json_value(rng)
    assert repr(decode_value(b"key", encode_value(value))) == repr(value)
    text = json.dumps(value).encode()
    with pytest.raises(InvalidArgument) if depth_of(value) > 1 else contextlib.nullcontext():
        assert parse_json(text, nesting_max=1) == value
    with contextlib.suppress(InvalidArgument):
        assert parse_json(text := damaged(rng, text)) == json.loads(text)


def finished(steps):
    try:
        while True:
            steps.send(None if inspect.getgeneratorstate(steps) == "GEN_CREATED" else [None])
    except StopIteration as end:
        return end.value


def check_long_json(rng):
    """With tiny slices, every text is long."""
    value = [json_value(rng), json_value(rng)]
    text = damaged(rng, json.dumps({"value": value}, indent=rng.choice([None, 1])).encode())
    size = rng.randrange(1, 30)
    with (
        mock.patch.multiple(long_json, SLICE_BYTES=size, SLICE_CHARACTERS=2),
        mock.patch.object(json_values, "SLICE_BYTES", size),
    ):
        try:
            fields = finished(long_json.split_object(text, ["value"], nesting_max=102))
            stored = finished(long_json.to_stored((fields or {}).get("value"), MIB))
        except InvalidArgument:
            with pytest.raises((InvalidArgument, KeyError, TypeError)):
                encode_value(parse_json(text)["value"])
            return
        assert stored == encode_value(json.loads(text)["value"])
        assert finished(long_json.to_reply(b"k", stored, MIB)) == json.dumps(decode_value(b"k", stored)).encode()


@pytest.mark.parametrize("check", [check_resp, check_json, check_long_json])
def test_what_is_encoded_is_parsed_back_and_damage_is_refused_cleanly(check):
    for seed in range(1000):
        check(random.Random(seed))


@pytest.mark.parametrize("start", [b"*1048577\r\n", b"*1\r\n$16777217\r\n", b"*" + b"1" * 40, b"a" * 65_536], ids=len)
def test_a_size_past_its_limit_is_refused_before_the_data_arrives(start):
    (error,) = parsed([start])
    assert error.startswith("Protocol error")


@pytest.mark.timeout(20)
def test_a_command_of_hundreds_of_short_words_needs_no_call_for_each(monkeypatch):
    monkeypatch.delattr(Parser, "_take_word")
    words = [b"MGET", *(b"key:%d" % number for number in range(1000))]
    assert parsed([pack(words)]) == [words]


def test_a_long_value_in_small_pieces_and_a_pattern_of_many_stars_take_no_quadratic_time():
    piece = b"\r\n" * 256
    assert parsed([b"*1\r\n$16777216\r\n", *[piece] * 32_768, b"\r\n"]) == [[piece * 32_768]]
    assert Pattern(b"*a" * 100 + b"*b").select([b"a" * 60_000]) == []


# Inside a router: every conversation ends, with well-formed replies


def say(rng, peer, data):
    for piece in cut(rng, data):
        peer.send(piece)
    peer.socket.shutdown(socket.SHUT_WR)


def talk_redis(rng, address):
    # The commands for subscriptions have a reply for each channel.
    usable = [name for name in COMMANDS if name not in (b"QUIT", b"SELECT") and not name.endswith(b"SUBSCRIBE")]
    names = rng.choices(usable + [b"MULTI", b"EXEC"] * 3, k=10)
    commands = [
        [*name.split(b"|"), *rng.choices(ARGUMENTS, k=6)][: abs(COMMANDS[name].arity) + rng.choice([0, 0, 0, 1, 2])]
        for name in names
    ]
    data = pack("SELECT 1") + damaged(rng, b"".join(map(pack, commands)))
    with RedisPeer(address) as peer:
        say(rng, peer, data)
        for _ in parsed([data]):
            peer.read()
        assert peer.stream.read() == b""


def talk_json(rng, address):
    data = b'{"command": "ping"}\n'
    for command in rng.choices(["put", "get", "get_range", "batch_put", "delete"], k=5):
        fields = {name: rng.choice(["z", "zz", 1]) for name in ("key", "start_key", "end_key")}
        fields |= {"value": json_value(rng), "keys": rng.choice([["zz"], [1], "z"]), "values": [json_value(rng)]}
        data += damaged(rng, json.dumps({"command": command, **fields}).encode()) + b"\n"
    with JsonPeer(address) as peer:
        say(rng, peer, data)
        for _ in filter(bytes.strip, data.split(b"\n")):
            assert peer.read()["status"] in ("ok", "not_found", "error")
        assert peer.stream.read() == b""


def assert_no_crash(world):
    for log in (world.data_dir / "logs").glob("*.log"):
        assert log.read_text().partition("Traceback")[2][:3000] == ""
        assert "incarnation=2" not in log.read_text(), "a node has restarted"


@pytest.mark.parametrize("talk", [talk_redis, talk_json])
def test_damaged_conversations(world, talk):
    for seed in range(60):
        talk(random.Random(seed), world.address)
    assert_no_crash(world)


@pytest.mark.parametrize("first", seeds(0, long=1, first=1000))
def test_fuzzing_all_protocols_at_once(tmp_path, first):
    def fuzz(talk, check):
        for seed in range(first, first + CONVERSATIONS):
            try:
                talk(rng := random.Random(seed), world.address)
                for _ in range(5):
                    check(rng)
            except BaseException as error:
                error.add_note(f"{talk.__name__} with seed {seed!r}")
                raise

    with cluster_world(tmp_path, "--nodes", "1", "--routers", "1", config=FAST) as world, ThreadPoolExecutor(2) as pool:
        router = psutil.Process(world.pid("router-1"))
        before = router.memory_info().rss
        list(pool.map(fuzz, [talk_redis, talk_json], [check_resp, check_json]))
        grown = router.memory_info().rss - before
        print(f"The router grew by {grown / MIB:.1f} MiB")
        assert grown < 64 * MIB
        assert_no_crash(world)
