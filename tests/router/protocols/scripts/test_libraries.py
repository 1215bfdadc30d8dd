"""Libraries that send scripts, from several processes, while a node is killed: their counts are exact."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from redis import Redis

from tests.router.protocols.peers import needs
from tests.worlds.cluster import cluster_world
from tests.worlds.waiting import until

PROCESSES = 3
LIMIT = 25


def with_lock(url):
    client = Redis.from_url(url, socket_timeout=100)

    def step():
        with client.lock("lock", timeout=1000, sleep=0.005) as lock:
            client.set("locked", int(client.get("locked") or 0) + 1)
            lock.extend(10)
        return 1

    return step


def django_cache(url):
    from django.conf import settings

    options = {"SOCKET_TIMEOUT": 100}
    settings.configure(
        CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": url, "OPTIONS": options}}
    )
    from django.core.cache import cache

    cache.add("visits", 0, timeout=None)
    return lambda: bool(cache.incr("visits"))


def fixed_window(url):
    from limits import RateLimitItemPerHour, storage, strategies

    limiter = strategies.FixedWindowRateLimiter(storage.storage_from_string(url, socket_timeout=100))
    return lambda: limiter.hit(RateLimitItemPerHour(LIMIT), "user")


def main(url):
    """Use each library in turn until the key `stop` exists. Print the number of rounds, and of admitted hits."""
    client = Redis.from_url(url, socket_timeout=100)
    locked, counted, hit = with_lock(url), django_cache(url), fixed_window(url)
    rounds = admitted = 0
    while not client.exists("stop"):
        locked(), counted()
        rounds, admitted = rounds + 1, admitted + hit()
    print(rounds, admitted)


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("shape", [("--nodes", "1"), ("--nodes", "3", "--replicas", "3")], ids=["one copy", "three"])
def test_counts_are_exact_while_nodes_are_killed(tmp_path, shape):
    config = "[router]\ncommand_timeout_ms = 60000\npark_ms = 60000\n"
    with cluster_world(tmp_path, *shape, "--routers", "2", "--lua", config=config) as world:
        url = f"redis://{world.address}/0"
        client = Redis.from_url(url, socket_timeout=100)
        command = [sys.executable, "-m", __name__, url]
        callers = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(PROCESSES)]

        def advance(rounds):
            goal = int(client.get("locked") or 0) + rounds
            until(lambda: int(client.get("locked") or 0) >= goal or any(one.poll() for one in callers), timeout_s=100)

        try:
            for number in range(3):
                advance(20)
                world.kill(f"node-{number % int(shape[1]) + 1}")
                advance(1)
                until(
                    lambda: (
                        "serving" in world.run("cluster", "status", "--data-dir", str(world.data_dir), check=False)[:25]
                    )
                )
            advance(20)
            client.set("stop", 1)
            counts = [[*map(int, caller.communicate(timeout=100)[0].split())] for caller in callers]
        finally:
            for caller in callers:
                caller.kill()
                caller.wait()
        rounds, admitted = map(sum, zip(*counts, strict=True))
        (window,) = client.keys("LIMITS*")
        assert [*map(int, client.mget("locked", ":1:visits", window))] == [rounds] * 3
        assert admitted == LIMIT
        client.close()


@pytest.mark.long
def test_limits_resets_its_keys_with_a_script(world, redis):
    from limits import RateLimitItemPerHour, storage, strategies

    store = storage.storage_from_string(f"redis://{world.address}/1")
    for strategy in (strategies.FixedWindowRateLimiter, strategies.SlidingWindowCounterRateLimiter):
        assert [strategy(store).hit(RateLimitItemPerHour(2), "user") for _ in range(3)] == [True, True, False]
    redis("SET other 1")
    assert store.reset() == 2
    assert redis("KEYS *") == [b"other"]


@needs("node")
@pytest.mark.long
def test_libraries_for_node(world, redis):
    """To run it: npm install ioredis redis redlock rate-limiter-flexible rate-limit-redis, and set NODE_PATH."""
    command = ["node", Path(__file__).with_name("libraries.js"), f"redis://{world.address}/1"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=100)
    if "MODULE_NOT_FOUND" in done.stderr:
        pytest.skip("the libraries for Node.js are not in NODE_PATH")
    assert done.returncode == 0, done.stderr
    counts = json.loads(done.stdout)
    assert (redis("GET locked"), counts["admitted"], sorted(counts["hits"])) == (b"40", 25, [*range(1, 41)])


if __name__ == "__main__":
    main(sys.argv[1])
