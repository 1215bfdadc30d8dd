"""Who may run scripts, and which errors let django-redis fall back to GET and SET."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import psutil
import pytest
from django.conf import UserSettingsHolder, global_settings, settings
from django_redis.cache import RedisCache
from redis import Redis, exceptions
from redis.asyncio import Redis as AsyncRedis
from redis.lock import Lock

from shardkv import Admin
from shardkv.errors import ConfigError
from shardkv.servers.config import load_config
from tests.router.protocols.conftest import FAST
from tests.router.protocols.outages import restarts_held
from tests.router.protocols.peers import RedisPeer, pack
from tests.worlds.cluster import cluster_world, frozen
from tests.worlds.waiting import until


@pytest.fixture(autouse=True)
def default_settings():
    """Unlike `settings.configure`, this leaves the process as it was."""
    before, settings._wrapped = settings._wrapped, UserSettingsHolder(global_settings)
    yield
    settings._wrapped = before


def django_cache(url):
    return RedisCache(url, {})


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    """A cluster with the default for scripts."""
    with cluster_world(tmp_path_factory.mktemp("lua"), "--nodes", "1", "--routers", "1", config=FAST) as running:
        yield running


def test_the_owner_counts_exactly_and_only_a_script_starts_a_worker(world):
    cache, router = django_cache(f"redis://{world.address}/0"), psutil.Process(world.pid("router-1"))
    cache.set("logins", 0, timeout=None)
    assert not router.children()
    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(cache.incr, ["logins"] * 100)) == [*range(1, 101)]
    with cache.lock("report"):
        pass
    assert cache.lock("report").acquire(blocking=False)
    cache.set("price", 1.5)
    assert cache.incr("price") == 2.5, "it needs the script's own error to stay a ResponseError"
    cache.client.do_close_clients()


def use_the_libraries(url):
    cache = django_cache(url)
    try:
        cache.set("logins", 0)
        assert (cache.incr("logins"), cache.decr("logins"), cache.incr("logins", ignore_key_check=True)) == (1, 0, 1)
    finally:
        cache.client.do_close_clients()
    with Redis.from_url(url) as client:
        with client.lock("report", timeout=100) as lock:
            assert lock.extend(100) and client.ttl("report") > 100
            assert lock.reacquire() and client.ttl("report") <= 100
        assert not client.exists("report")
        with client.pipeline() as pipeline:  # it asks with SCRIPT EXISTS
            lock.lua_release(keys=["report"], args=["token"], client=pipeline)
            assert pipeline.execute() == [0]


async def use_an_asyncio_lock(url):
    async with AsyncRedis.from_url(url) as client, client.lock("report", timeout=100) as lock:
        assert await lock.extend(100) and await lock.reacquire()


def test_a_user_may_run_the_scripts_of_locks_and_counters_within_its_rights(world):
    with Admin(world.address) as admin:
        urls = {}
        for right in "write", "read":
            urls[right] = f"redis://{right}:{admin.add_user(right)}@{world.address}/0"
            admin.grant(right, right)
        use_the_libraries(urls["write"])
        asyncio.run(use_an_asyncio_lock(urls["write"]))
        with Redis.from_url(urls["write"]) as writer, Redis.from_url(urls["read"]) as reader:
            check_refusals(writer)
            writer.set("held", "token")
            with pytest.raises(exceptions.NoPermissionError):
                reader.eval(Lock.LUA_RELEASE_SCRIPT, 1, "held", "token")
            assert reader.get("held") == b"token"


@pytest.mark.long
@pytest.mark.parametrize(("options", "owner_may", "user_may"), [([], 1, 0), (["--lua"], 1, 1), (["--no-lua"], 0, 0)])
def test_who_may_run_scripts(tmp_path, options, owner_may, user_may):
    with cluster_world(tmp_path, "--nodes", "1", *options, config=FAST) as world:
        data = ("--data-dir", str(world.data_dir))
        token = world.run("user", "add", "ann", *data).strip()
        world.run("user", "grant", "ann", "write", "--keyspace", "default", *data)
        for login, may in [("", owner_may), (f"ann:{token}@", user_may)]:
            url = f"redis://{login}{world.address}/0"
            if owner_may:
                use_the_libraries(url)
            else:
                with pytest.raises(exceptions.AuthenticationError, match=r"EVAL is refused: Lua scripts are off"):
                    use_the_libraries(url)
            with Redis.from_url(url) as client:
                if may:
                    assert client.eval("return 1", 0) == 1
                else:
                    check_refusals(client)


def check_refusals(client):
    known = Lock.LUA_RELEASE_SCRIPT, 1, "report", "token"
    for call in (
        client.register_script("return 1"),
        client.pipeline().eval("return 1", 0).execute,
        client.pipeline().eval(*known).eval("return 1", 0).execute,
        partial(client.eval, f"{known[0]} ", *known[1:]),
        partial(client.script_load, "return 1"),
        partial(client.script_exists, client.register_script(known[0]).sha, "0" * 40),
        client.script_flush,
    ):
        with pytest.raises(exceptions.AuthenticationError):
            call()
    with pytest.raises(exceptions.NoPermissionError):  # a ConnectionError would repeat the INCR
        client.pipeline(transaction=False).incr("other").eval("return 1", 0).execute()
    with client.pipeline() as watching, pytest.raises(exceptions.NoPermissionError):
        watching.watch("other")
        watching.multi()
        watching.eval("return 1", 0).execute()


@pytest.mark.long
def test_an_outage_gives_a_script_no_response_error(tmp_path):
    config = FAST + "[router]\ncommand_timeout_ms = 1500\n"
    with cluster_world(tmp_path, "--nodes", "1", config=config) as world, RedisPeer(world.address) as redis:
        cache = django_cache(f"redis://{world.address}/0")
        cache.set("logins", 0)
        until(lambda: redis("EVAL", "return 1", 0) == 1)
        with frozen(world, "node-1"):
            redis.send(pack("PING") + pack(["EVAL", "redis.call('set', 'a', 1)", 0]) + pack("PING"))
            assert redis.stream.read() == b"+PONG\r\n", "an unknown outcome closes the connection"
        with restarts_held(world):
            world.kill("node-1")
            with pytest.raises(exceptions.BusyLoadingError):
                cache.incr("logins")
        world.wait_serving()
        assert cache.get("logins") == 0
        cache.client.do_close_clients()


def test_a_wrong_setting_names_the_choices():
    with pytest.raises(ConfigError, match='expected true, false or "owner"'):
        load_config(options={"router.lua": "all"})
