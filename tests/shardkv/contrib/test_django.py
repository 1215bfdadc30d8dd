"""The cache backend for Django."""

import asyncio
import itertools
import math
import os
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from unittest.mock import Mock, patch

import pytest
from django.core.exceptions import ImproperlyConfigured

from shardkv import (
    Client,
    InvalidArgument,
    KeyspaceFull,
    LockHeld,
    LockLost,
    RouterUnavailable,
    ShardUnavailable,
    StorageError,
)
from shardkv.contrib.django import CacheOutages, ShardKVCache
from tests.worlds.documents import section_of
from tests.worlds.ports import free_port
from tests.worlds.waiting import until

RUN_PAGE = r"""
import doctest, re, sys
from django.conf import settings

page = sys.stdin.read()
names = {}
exec("".join(re.findall(r"(?ms)^```python\n# settings.py\n(.*?)^```", page)), names)
settings.configure(SECRET_KEY="test", **{name: value for name, value in names.items() if name.isupper()})
outcome = doctest.DocTestRunner().run(doctest.DocTestParser().get_doctest(page, {}, "Django", None, 0))
sys.exit(outcome.failed or not outcome.attempted)
"""
_numbers = itertools.count()


@pytest.fixture(scope="module")
def url(shared_cluster):
    return f"shardkv://{shared_cluster.address}/{shared_cluster.either_keyspace(shards=3)}"


@pytest.fixture
def prefix():
    return f"cache-{next(_numbers)}:"


@pytest.fixture
def cache(url, prefix):
    return ShardKVCache(url, {"OPTIONS": {"prefix": prefix, "timeout": 60}})


@pytest.fixture
def db(url):
    with Client(url) as client:
        yield client


def test_the_manual_shows_what_happens(url):
    page = section_of("web-applications.md", "Django").replace("shardkv://127.0.0.1:7400", url)
    done = subprocess.run([sys.executable, "-c", RUN_PAGE], input=page, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_values_keep_their_types(cache):
    values = [None, True, 7, -(2**63), 2**63, 1.5, "7", b"7", "", {"a": [1]}]
    assert cache.set_many({f"key-{number}": value for number, value in enumerate(values)}) == []
    found = cache.get_many([*(f"key-{number}" for number in range(len(values))), "missing"])
    assert [(type(value), value) for value in found.values()] == [(type(value), value) for value in values]
    assert (cache.get("key-0", "default"), cache.get("missing", "default")) == (None, "default")


def test_format_1_is_read_and_written(url, db):
    cache = ShardKVCache(url, {"KEY_PREFIX": "shop"})
    db.put_many({"django:shop:1:n": b"-7", "django:shop:1:s": b"\x80\x05\x95\x06\0\0\0\0\0\0\0\x8c\x02hi\x94."})
    assert cache.get_many(["n", "s"]) == {"n": -7, "s": "hi"}
    cache.set_many({"n": 8, "s": "ho"})
    assert (db.get("django:shop:1:n"), pickle.loads(db.get("django:shop:1:s"))) == (b"8", "ho")


def test_timeouts(cache, db, prefix):
    def ttl():
        return db.ttl(f"{prefix}:1:key")

    cache.set("key", 1)
    assert 200 < ttl() <= 300
    assert cache.touch("key", None)
    assert ttl() == math.inf
    assert cache.touch("key", 1000)
    assert 900 < ttl() <= 1000
    assert not cache.add("key", 2, timeout=0)
    assert cache.touch("key", 0)
    assert not cache.touch("key")
    assert cache.add("key", 2, timeout=0)
    assert ttl() is None
    for expire in (lambda: cache.set("key", 3, timeout=-1), lambda: cache.set_many({"key": 3}, timeout=0)):
        assert cache.add("key", 2)
        assert not cache.add("key", 4)
        expire()
        assert not cache.has_key("key")


def test_incr_keeps_the_expiry_and_creates_no_key(cache, db, prefix):
    cache.set("price", Decimal("1.5"), timeout=1000)
    assert cache.incr("price") == asyncio.run(cache.aincr("price", 0)) == Decimal("2.5")
    assert 900 < db.ttl(f"{prefix}:1:price") <= 1000
    cache.set("brief", 1, timeout=0.01)
    until(lambda: not cache.has_key("brief"))
    with pytest.raises(ValueError, match="no key 'brief'"):
        cache.incr("brief")
    assert not cache.has_key("brief")


@pytest.mark.parametrize(
    "serializer", ["shardkv.contrib.django.PickleSerializer", "django.core.signing.JSONSerializer"]
)
def test_an_integer_is_counted_without_a_transaction(url, db, prefix, serializer):
    cache = ShardKVCache(url, {"OPTIONS": {"prefix": prefix, "timeout": 60, "serializer": serializer}})
    cache.set("hits", 2**63 - 3, timeout=1000)
    with patch.object(cache._db, "transact", side_effect=AssertionError):
        assert (cache.incr("hits", 2), cache.decr("hits", 0)) == (2**63 - 1, 2**63 - 1)
        with pytest.raises(ValueError, match="no key 'absent'"):
            cache.incr("absent")
    assert (cache.incr("hits"), cache.incr("hits"), cache.has_key("absent")) == (2**63, 2**63 + 1, False)
    assert 900 < db.ttl(f"{prefix}:1:hits") <= 1000


def test_incr_works_with_other_serializers(url, prefix):
    one_byte = Mock(spec=["dumps", "loads"], dumps=lambda number: bytes([number]), loads=lambda data: data[0])
    other = ShardKVCache(url, {"OPTIONS": {"prefix": prefix, "timeout": 60, "serializer": lambda: one_byte}})
    other.set("hits", ord("9"))
    assert other.incr("hits") == other.get("hits") == ord("9") + 1


def test_ttl_keys_and_delete_pattern(url, prefix):
    def with_key_prefix(key_prefix, **settings):
        return ShardKVCache(url, {"KEY_PREFIX": key_prefix, "OPTIONS": {"prefix": prefix, "timeout": 60}} | settings)

    cache, other = with_key_prefix("s*"), with_key_prefix("shop")
    cache.set_many({"a:1": 1, "a:22": 2, "a:é": 3, "b": 4}, timeout=None)
    cache.set("a:1", 1, timeout=1000, version=2)
    other.set("a:1", 1)
    assert (cache.ttl("b"), cache.ttl("c"), 900 < cache.ttl("a:1", version=2) <= 1000) == (None, 0, True)
    assert (cache.keys("a:*"), cache.keys("*2"), cache.keys("?")) == (["a:1", "a:22", "a:é"], ["a:22"], ["b"])
    assert cache.delete_pattern("a:*", itersize=2) == 3
    assert (cache.keys("*"), cache.keys("*", version=2), other.keys("*")) == (["b"], ["a:1"], ["a:1"])
    assert (cache.delete_pattern("*", prefix="shop"), other.keys("*")) == (1, [])
    suffixed = with_key_prefix("", KEY_FUNCTION=lambda key, _, version: f"x/{key}/{version}")
    suffixed.set("a", 1)
    suffixed.set("b", 1, version=2)
    assert suffixed.keys("*") == ["a"]
    with pytest.raises(ImproperlyConfigured, match="KEY_FUNCTION"):
        with_key_prefix("", KEY_FUNCTION=lambda key, *_: key.encode().hex()).delete_pattern("*")


def test_a_lock_has_the_calls_of_django_redis(cache):
    rival = cache.lock("job", blocking_timeout=0.01)
    with cache.lock("job", timeout=100) as lock:
        assert (lock.owned(), rival.owned(), rival.locked()) == (True, False, True)
        assert not rival.acquire() and not cache.lock("job").acquire(blocking=False)
        with pytest.raises(LockHeld), rival:
            pass
        assert lock.extend(1000) and 1000 < cache.ttl("job") <= 1100
        assert lock.extend(500, replace_ttl=True) and 400 < cache.ttl("job") <= 500
        assert lock.reacquire() and cache.ttl("job") <= 100
    assert rival.acquire(blocking_timeout=60) and 0 < cache.ttl("job") <= 30
    cache.delete("job")
    assert not rival.owned()
    for each in (rival, lock):
        with pytest.raises(LockLost):
            each.release()


def test_a_lock_with_a_timeout_expires_in_its_block(cache):
    with pytest.raises(LockLost), cache.lock("job", timeout=0.1):
        assert cache.lock("job", timeout=60).acquire(blocking_timeout=30)


def test_only_a_lock_that_is_not_thread_local_is_released_by_another_thread(cache):
    own, shared = cache.lock("own", timeout=60), cache.lock("shared", timeout=60, thread_local=False)
    assert own.acquire() and shared.acquire()
    with ThreadPoolExecutor(1) as pool:
        assert type(pool.submit(own.release).exception()) is LockLost
        pool.submit(shared.release).result()
    assert (own.locked(), shared.locked()) == (True, False)


def test_an_outage_can_be_a_miss(caplog):
    location = f"127.0.0.1:{free_port()}"
    cache = ShardKVCache(location, {"OPTIONS": {"timeout": 0.1, "IGNORE_EXCEPTIONS": True}})
    assert (cache.get("k", "miss"), cache.get_many(["k"]), cache.get_or_set("k", 7)) == ("miss", {}, 7)
    assert [cache.has_key("k"), cache.add("k", 1), cache.add("k", 1, 0), cache.delete("k")] == [False] * 4
    assert [cache.touch("k", timeout) for timeout in (None, 0, 5)] == [False] * 3
    assert [cache.set("k", 1), cache.incr("k"), cache.incr("k", 0.5), cache.delete_many("k"), cache.clear()] == [
        None
    ] * 5
    assert (cache.set_many({"k": 1}), cache.ttl("k"), cache.keys("*"), cache.delete_pattern("*")) == (["k"], 0, [], 0)
    assert caplog.text.count("cache_unavailable") == 1
    with pytest.raises(RouterUnavailable):
        cache.lock("k").acquire(blocking=False)
    with pytest.raises(RouterUnavailable):
        ShardKVCache(location, {"OPTIONS": {"timeout": 0.1}}).get("k")
    assert "cache_read_failed" in caplog.text


def test_blocked_writes_are_an_outage():
    assert CacheOutages(10).attempt(Mock(side_effect=StorageError("Blocked.")), "ignored") == "ignored"


def test_a_write_without_room_is_no_outage(caplog):
    outages = CacheOutages(10)
    call = Mock(side_effect=KeyspaceFull("No room."))
    assert [outages.attempt(call, "ignored") for _ in range(2)] == ["ignored"] * 2
    assert [each.args[0] for each in call.call_args_list] == [None, None]
    assert caplog.messages == ["cache_full reason='No room.'"]


def test_only_one_call_in_a_period_waits_for_the_whole_timeout(monkeypatch):
    clock = Mock(monotonic=Mock())
    monkeypatch.setattr("shardkv.contrib.django.time", clock)
    outages = CacheOutages(10)
    call = Mock(side_effect=ShardUnavailable("down"))
    for clock.monotonic.return_value in (1, 2, 30, 32, 33):
        assert outages.attempt(call, "miss") == "miss"
    assert [each.args[0] for each in call.call_args_list] == [None, 0.5, 0.5, None, 0.5]
    assert outages.attempt(lambda _: "of a healthy shard", "miss") == "of a healthy shard"
    with pytest.raises(InvalidArgument):
        outages.attempt(Mock(side_effect=InvalidArgument("wrong")), "miss")


def test_threads_and_event_loops_lose_no_increment(cache):
    async def count():
        return await asyncio.gather(*(cache.aincr("visits") for _ in range(10)))

    cache.set("visits", 0)
    with ThreadPoolExecutor(4) as pool:
        loops = [pool.submit(asyncio.run, count()) for _ in range(2)]
        threads = [pool.submit(lambda: [cache.incr("visits") for _ in range(10)]) for _ in range(2)]
        assert sorted(total for each in loops + threads for total in each.result()) == list(range(1, 41))


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_counts_beside_its_parent(cache):
    cache.set("visits", 0)
    child = os.fork()
    try:
        for _ in range(10):
            cache.incr("visits")
    finally:
        if child == 0:
            os._exit(0)
    os.waitpid(child, 0)
    assert cache.get("visits") == 20


async def test_the_async_calls_with_many_keys(cache):
    await cache.aset_many({"a": 1, "b": None, "c": 3}, version=2)
    await cache.adelete_many(["c"], version=2)
    assert await cache.aget_many(["a", "b", "c"], version=2) == {"a": 1, "b": None}
    assert (await cache.ahas_key("b", version=2), await cache.ahas_key("b")) == (True, False)


def test_backends_share_their_client(url):
    assert ShardKVCache(url, {})._db is ShardKVCache(url, {"KEY_PREFIX": "other"})._db


def test_with_json_a_planted_pickle_is_not_loaded(url, db, prefix):
    cache = ShardKVCache(url, {"OPTIONS": {"prefix": prefix, "serializer": "django.core.signing.JSONSerializer"}})
    cache.set("visits", 1)
    assert cache.incr("visits") == 2
    db.put(f"{prefix}:1:planted", pickle.dumps("text"))
    with pytest.raises(ValueError, match="Expecting value"):
        cache.get("planted")


@pytest.mark.parametrize(
    ("location", "options", "message"),
    [
        ("", {"prefix": ""}, "not empty"),
        ("", {"IGNORE_EXCEPTIONS": "no"}, "True or False"),
        ("", {"CLIENT_CLASS": "x"}, "no 'CLIENT_CLASS'"),
        ("redis://ann:secret@127.0.0.1:1", {}, "not an address of shardkv"),
    ],
)
def test_wrong_settings_are_named(location, options, message):
    with pytest.raises(ImproperlyConfigured, match=message) as raised:
        ShardKVCache(location, {"OPTIONS": options})
    assert "secret" not in str(raised.value)
