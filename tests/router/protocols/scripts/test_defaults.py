"""Who may run scripts, and which errors let django-redis fall back to GET and SET."""

from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
from django.conf import UserSettingsHolder, global_settings, settings
from django_redis.cache import RedisCache
from redis import Redis, exceptions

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


def test_the_owner_counts_exactly_and_only_a_script_starts_a_worker(tmp_path):
    with cluster_world(tmp_path, "--nodes", "1", "--routers", "1", config=FAST) as world:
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


@pytest.mark.long
@pytest.mark.parametrize(("options", "owner_may", "user_may"), [([], 1, 0), (["--lua"], 1, 1), (["--no-lua"], 0, 0)])
def test_who_may_run_scripts(tmp_path, options, owner_may, user_may):
    with cluster_world(tmp_path, "--nodes", "1", *options, config=FAST) as world:
        data = ("--data-dir", str(world.data_dir))
        token = world.run("user", "add", "ann", *data).strip()
        world.run("user", "grant", "ann", "write", "--keyspace", "default", *data)
        for login, may in [("", owner_may), (f"ann:{token}@", user_may)]:
            url = f"redis://{login}{world.address}/0"
            cache = django_cache(url)
            cache.set("logins", 0)
            if not may:
                with pytest.raises(exceptions.AuthenticationError, match=r"EVAL is refused: Lua scripts are off"):
                    cache.incr("logins")
                with Redis.from_url(url) as client:
                    check_refusals(client)
            assert (cache.incr("logins") if may else cache.get("logins")) == may
            cache.client.do_close_clients()


def check_refusals(client):
    for call in (client.register_script("return 1"), client.pipeline().eval("return 1", 0).execute):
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
