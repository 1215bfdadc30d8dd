"""What the Redis protocol promises beyond giving the replies of Redis."""

import re
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from shardkv import Admin
from shardkv.limits import MIB
from shardkv_router.protocols.redis.table import COMMANDS
from tests.router.protocols.peers import NIL, NIL_ARRAY, RedisPeer, pack
from tests.worlds.cluster import cluster_world
from tests.worlds.waiting import until

SPREAD = [f"key{number}" for number in range(8)]


def test_database_0_is_the_default_keyspace_and_cannot_be_flushed(world):
    with RedisPeer(world.address) as redis, world.client() as db:
        redis("SET shared 1 EX 1000")
        assert "redis://host:7400/1" in redis("FLUSHDB")
        assert "all clients" in redis("FLUSHALL")
        assert db.get("shared") == b"1"
        assert 900 < db.ttl("shared") <= 1000


def test_the_first_valid_write_creates_a_database_for_all_routers(world):
    with RedisPeer(world.address_of("router-1")) as one, RedisPeer(world.address_of("router-2")) as other:
        reads = ["SELECT 9", "GET a", "MGET a b", "TTL a", "DBSIZE", "SCAN 0", "KEYS *", "FLUSHDB"]
        assert one.pipeline(*reads) == other.pipeline(*reads) == ["+OK", NIL, [NIL, NIL], -2, 0, [b"0", []], [], "+OK"]
        assert "must not be empty" in one("SET", "", 1)
        with Admin(world.address) as admin:
            assert "9" not in [keyspace.name for keyspace in admin.keyspaces()]
        other.send(pack("INCR n"))
        assert one.pipeline("MULTI", *(f"INCR {key}" for key in SPREAD), "EXEC")[-1] == [1] * 8
        assert other.read() == 1
        assert b"db9:keys=9,expires=0,avg_ttl=0\r\n" in other("INFO keyspace")


def test_a_lock_is_renewed_and_released_only_by_its_holder(redis):
    assert redis.pipeline("SET lock me NX PX 90000", "SET lock you NX") == ["+OK", NIL]
    assert redis.pipeline("SET lock you IFEQ you", "DELIFEQ lock you", "SET none a IFEQ a") == [NIL, 0, NIL]
    assert redis("SET lock me IFEQ me NX") == "-ERR syntax error"
    assert redis("SET lock me IFEQ me EX 1000 GET") == b"me"
    assert redis("TTL lock") > 900
    assert redis.pipeline("DELIFEQ lock me", "DELIFEQ lock me", "GET lock") == [1, 0, NIL]


def test_keys_expire(redis):
    redis.pipeline("SET a 1 PX 1", "SET b 1", "PEXPIRE b 1", "SET c 1 PXAT 1", "SET d 1")
    until(lambda: redis("KEYS *") == [b"d"])


def test_watch_sees_other_clients(world, redis):
    redis("WATCH a")
    with world.client(keyspace="1") as db:
        db.put("a", "theirs")
    assert redis.pipeline("MULTI", "SET a mine", "EXEC", "GET a")[2:] == [NIL_ARRAY, b"theirs"]
    assert "one database" in redis.pipeline("WATCH a", "SELECT 2", "MULTI", "SET a 1", "EXEC", "SELECT 1")[-2]
    assert redis.pipeline(["WATCH", ""], "MULTI", "SET b 1", "EXEC")[-1] == NIL_ARRAY
    assert redis.pipeline("MULTI", "SET b 1", "DBSIZE", "EXEC")[-1].startswith("-EXECABORT")
    assert redis("DBSIZE") == 1


def test_competing_transactions_apply_once_and_atomically(world, redis):
    keys = ["{x}1", "{x}2", *SPREAD[:3]]

    def count(_):
        with RedisPeer(world.address) as peer:
            peer("SELECT 1")
            return [peer.pipeline("MULTI", *(f"INCR {key}" for key in keys), "EXEC")[-1] for _ in range(15)]

    with ThreadPoolExecutor(4) as pool:
        columns = list(zip(*(sums for some in pool.map(count, range(4)) for sums in some), strict=True))
    assert len(set(columns)) == 1
    assert [sorted(column) for column in columns] == [list(range(1, 61))] * len(keys)


def test_commands_on_several_shards_never_see_half_of_another(world, redis):
    def repeat(commands):
        with RedisPeer(world.address) as peer:
            peer("SELECT 1")
            return [reply for _ in range(12) for reply in peer.pipeline(*commands)]

    msetnx, mset = ([name, *(word for key in SPREAD for word in (key, name))] for name in ("MSETNX", "MSET"))
    redis("SET here 1")
    work = [[["MGET", *SPREAD]] * 3, [["EXISTS", *SPREAD], "EXISTS here there"], [msetnx, ["DEL", *SPREAD]], [mset]]
    with ThreadPoolExecutor(5) as pool:
        values, counts, changes, sets, renames = pool.map(repeat, [*work, ["RENAME here there", "RENAMENX there here"]])
    assert {len(set(reply)) for reply in values} == {1}
    assert {*counts[::2], *changes[1::2]} <= {0, 8}
    assert (set(counts[1::2]), set(sets), set(renames)) == ({1}, {"+OK"}, {"+OK", 1})


@pytest.mark.long
def test_without_redis_atomic_only_what_needs_it_is_a_transaction(tmp_path):
    config = "[router]\nredis_atomic = false\n"
    with cluster_world(tmp_path, "--nodes", "1", config=config) as world, RedisPeer(world.address) as redis:

        def commits():
            return world.client().status()["nodes"]["node-1"]["transactions"]["commits"]

        replies = redis.pipeline(["MSET", *SPREAD], "MULTI", *(f"INCR {key}" for key in "abc"), "EXEC", "DEL a b c")
        assert (replies[-2:], commits()) == ([[1, 1, 1], 3], 0)
        assert (redis("MSETNX a 1 b 2 c 3"), redis("RENAME a z"), commits()) == (1, "+OK", 2)


def test_a_scan_without_a_count_returns_a_long_page(redis):
    redis("MSET", *(word for number in range(300) for word in (f"key{number}", 1)))
    cursor, found = redis("SCAN 0")
    assert (len(found), len(redis("SCAN", cursor)[1]), len(redis("SCAN 0 COUNT 10")[1])) == (250, 50, 10)


def test_a_scan_continues_at_another_router_and_can_repeat_a_page(world, redis):
    redis.pipeline(*(f"SET {key} 1" for key in [*SPREAD, "other"]))
    with RedisPeer(world.address_of("router-1")) as one, RedisPeer(world.address_of("router-2")) as other:
        one("SELECT 1"), other("SELECT 1")
        cursor, found = one("SCAN 0 MATCH key* COUNT 3")
        assert one("SCAN", int(cursor) + 1) == other("SCAN", int(cursor) + 1) == "-ERR invalid cursor"
        while cursor != b"0":
            assert int(cursor) < 2**53
            command = ["SCAN", cursor, "MATCH", "key*", "COUNT", 3]
            cursor, keys = other(command)
            assert one(command)[1] == keys
            found, one, other = found + keys, other, one
    assert found == [key.encode() for key in SPREAD]


def test_scanrange_pages_in_both_directions(redis):
    redis("MSET a 1 b 2 c 3 d 4")
    start, rows = b"b", []
    while start != NIL:
        start, page = redis("SCANRANGE", start, "", "COUNT", 2)
        assert len(page) <= 4
        rows += page
    assert rows == b"b 2 c 3 d 4".split()
    stop, keys = b"d", []
    while stop != NIL:
        stop, page = redis("SCANRANGE", "", stop, "REV", "NOVALUES", "COUNT", 1)
        keys += page
    assert keys == [b"c", b"b", b"a"]


@pytest.mark.parametrize(
    ("command", "reason"), [("FCALL x 0", "EVAL"), ("LPUSH a b", "only strings"), ("SSUBSCRIBE a", "Use PUBLISH")]
)
def test_what_is_left_out_is_refused_with_a_reason(redis, command, reason):
    assert reason in redis(command)
    assert redis("PING") == "+PONG"


def test_an_invalid_key_fails_alone_in_its_run(redis):
    replies = redis.pipeline("SET a 1", ["SET", "", 1], "SET a 2", "SET b 3", "GET a", ["GET", ""], "GET b")
    assert [reply[:4] for reply in replies] == ["+OK", "-ERR", "+OK", "+OK", b"2", "-ERR", b"3"]


def test_commands_before_the_end_of_input_or_a_protocol_error_are_answered(world, redis):
    redis.send(pack("INCR n") + b"INCR n\r\nPOST / HTTP/1.1\r\nINCR n\r\n")
    assert redis.stream.read() == b":1\r\n:2\r\n-ERR Protocol error: this port does not speak HTTP\r\n"
    with RedisPeer(world.address) as peer:
        peer.send(b'select 1\nset a "x\\x41 y"\nget a\n')
        peer.socket.shutdown(socket.SHUT_WR)
        assert peer.stream.read() == b"+OK\r\n+OK\r\n$4\r\nxA y\r\n"
    with RedisPeer(world.address) as peer:
        peer.send(b"QUIT\r\nPING\r\n")
        assert peer.stream.read() == b"+OK\r\n"


def test_a_pipeline_that_is_sent_before_anything_is_read_does_not_hang(redis):
    text = bytes(MIB)
    assert redis.pipeline(*[["ECHO", text]] * 50) == [text] * 50


def test_every_command_is_documented():
    page = (Path(__file__).parents[3] / "docs/redis.md").read_text()
    assert [name for name in COMMANDS if not re.search(rf"`{name.decode().replace('|', ' ')}\b", page)] == []


@pytest.mark.long
def test_fifty_thousand_sets_and_gets_in_one_pipeline(redis):
    value = bytes(1000)
    commands = [command for key in range(50_000) for command in (["SET", key, value], ["GET", key])]
    assert redis.pipeline(*commands) == ["+OK", value] * 50_000


@pytest.mark.long
def test_a_peer_that_never_reads_is_closed(world, redis):
    with pytest.raises(ConnectionError):
        redis.pipeline(*[["ECHO", bytes(MIB)]] * 200)
    until(lambda: "slow_reader_closed" in world.logs())


@pytest.mark.long
def test_the_largest_values(redis):
    value = b"\r\n" * (8 * MIB)
    assert redis.pipeline(*(["SET", key, value] for key in SPREAD[:6])) == ["+OK"] * 6
    assert redis.pipeline(*(["GET", key] for key in SPREAD[:6])) == [value] * 6
    assert "fewer keys" in redis("MGET", *SPREAD)
    assert "fewer keys" in redis("MGET", *["key0"] * 1000)
    assert "limit" in redis("APPEND key0 x")
    assert "limit" in redis("SET", "key0", value + b"x")


@pytest.mark.long
def test_more_keys_than_a_frame_holds(redis):
    keys = range(100_001)
    pairs = [key for key in keys for _ in range(2)]
    assert "limit is 100000" in redis("MSET", *pairs) and redis("DBSIZE") == 0
    assert redis("MSET", *pairs[:2]) == redis("MSET", *pairs[2:]) == "+OK"
    assert redis("MGET", *keys) == [b"%d" % key for key in keys]
    assert "Use SCAN" in redis("KEYS *")
    assert redis("DEL", *keys) == len(keys)


def test_a_command_may_repeat_its_options(redis):
    assert redis("SET", "k", "v", *["NX"] * 2000) == "+OK"
    assert "syntax" in redis("SET", "k", "v", *["NX"] * 2000, "XX")


@pytest.mark.long
def test_msetnx_is_limited_in_its_distinct_keys(redis):
    pairs = [word for number in range(100_001) for word in (b"{t}%d" % number, b"v")]
    assert "limit is 100000" in redis("MSETNX", *pairs)
    assert "wrong number" in redis("MSETNX", *pairs, "odd")
    assert redis("MSETNX", *pairs[-2:] * 100_001, pairs[-2], "last") == 1
    assert redis("MSETNX", *pairs[-30_000:]) == 0
    assert [redis("DBSIZE"), redis("GET", pairs[-2])] == [1, b"last"]


@pytest.mark.long
def test_commands_with_more_keys_than_a_slice(redis):
    keys = [b"%d" % number for number in range(9000)]
    pairs = [word for key in keys for word in (key, key)]
    assert "wrong number" in redis("MSET", *pairs, "odd")
    assert redis("DBSIZE") == 0
    assert redis("MSET", *pairs) == "+OK"
    assert redis("MGET", *keys, "none")[:-1] == keys
    assert redis("EXISTS", *keys, *keys[:5]) == 9005
    assert redis.pipeline("MULTI", ["DEL", *keys[500:]], "EXEC")[-1] == [8500]
    assert redis("DEL", *keys, *keys) == 500


def test_reset_returns_to_the_state_of_a_new_connection(redis):
    redis.pipeline("HELLO 3 SETNAME before", "WATCH a", "MULTI", "SET a 1")
    assert redis.pipeline("RESET", "EXEC", "CLIENT GETNAME") == ["+RESET", "-ERR EXEC without MULTI", NIL]
    redis.pipeline("SUBSCRIBE news", "PSUBSCRIBE n*")
    assert redis("RESET") == "+RESET"
    assert b" flags=N db=0 sub=0 psub=0 multi=-1 user=default resp=2 " in redis("CLIENT INFO")
