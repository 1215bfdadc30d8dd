"""What monitoring tools and other programs expect of a Redis server besides its data."""

import asyncio
import re
import subprocess
import urllib.request
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import pytest
import redis as redis_py

from shardkv.errors import ShardUnavailable
from shardkv.limits import Limits
from shardkv.transport.serving.server import Server
from shardkv.wire.hello import Identity
from shardkv_router import cached_value
from shardkv_router.protocols.recognizer import Recognizer
from tests.bench.cluster_servers import _running
from tests.router.protocols.backend import redis_server
from tests.router.protocols.peers import NIL, RedisPeer, needs
from tests.worlds.ports import free_port
from tests.worlds.waiting import until


def info(peer, *sections):
    return dict(re.findall(r"(\w+):(.*)\r", peer("INFO", *sections).decode() if sections else peer("INFO").decode()))


def test_info_has_the_keys_of_each_database(redis):
    redis.pipeline("MSET a 1 b 2", "SET c 1 EX 1000", "SET d 1 EX 3000")
    keys, expires, ttl_ms = re.fullmatch(
        r"keys=(\d+),expires=(\d+),avg_ttl=(\d+)", info(redis, "keyspace")["db1"]
    ).groups()
    assert (keys, expires) == ("4", "2")
    assert 1_800_000 < int(ttl_ms) <= 2_000_000
    redis("DEL c d")
    until(lambda: info(redis, "all")["db1"] == "keys=2,expires=0,avg_ttl=0", timeout_s=100)
    assert [*info(redis, "clients")] == ["connected_clients", "maxclients", "blocked_clients"]


def test_info_and_client_list_cover_all_routers(world, redis):
    with RedisPeer(world.address_of("router-1")) as one, RedisPeer(world.address_of("router-2")) as other:
        one("CLIENT SETNAME one"), other.pipeline("CLIENT SETNAME other", "SELECT 1", "SET a 1")
        until(lambda: info(one)["connected_clients"] == "3")
        before = info(other)
        other.pipeline(*["GET a"] * 500, "GET b", "MGET a b c")

        def grown(field):
            return int(info(one)[field]) - int(before[field])

        until(lambda: (grown("keyspace_hits"), grown("keyspace_misses")) == (501, 3))
        assert grown("total_commands_processed") > 500
        lines = one("CLIENT LIST").decode().splitlines()
        clients = {fields["name"]: fields for fields in (dict(re.findall(r"(\S+)=(\S*)", line)) for line in lines)}
        assert (len({each["id"] for each in clients.values()}), clients["other"]["db"]) == (3, "1")
        assert one("CLIENT", "LIST", "ID", other("CLIENT ID")).count(b"name=other ") == 1
        assert one.pipeline("CLIENT LIST TYPE pubsub", "CLIENT LIST x") == [b"", "-ERR syntax error"]
    until(lambda: info(redis)["connected_clients"] == "1")


def test_redis_py_reads_what_its_own_tests_start_with(world):
    with redis_py.Redis(port=world.port, host="127.0.0.1", client_name="me") as client:
        found = client.info()
        assert (found["arch_bits"], found["cluster_enabled"], found["tcp_port"]) == (64, 0, world.port)
        assert found["used_memory_peak"] >= found["used_memory"] > 0
        assert client.client_info()["addr"] in [each["addr"] for each in client.client_list() if each["name"] == "me"]
        assert client.config_get("timeout") == {"timeout": "0"}


def test_command_list(redis):
    assert {b"get", b"client", b"client|list"} < set(redis("COMMAND LIST"))
    assert redis("COMMAND LIST FILTERBY PATTERN SETR*") == [b"setrange"]


def test_copy_to_another_database(redis):
    redis.pipeline("SELECT 2", "FLUSHDB", "SELECT 1", "SET a 1 EX 1000", "SET b 2")
    commands = ["COPY a a DB 2", "COPY b a DB 2", "COPY none a DB 2 REPLACE", "COPY a a DB 1", "COPY a a DB 16"]
    assert [str(reply)[:8] for reply in redis.pipeline(*commands)] == ["1", "0", "0", "-ERR sou", "-ERR DB "]
    assert redis.pipeline("SELECT 2", "GET a")[1] == b"1"
    assert redis("TTL a") > 900
    assert redis.pipeline("SELECT 1", "COPY b a DB 2 REPLACE", "SELECT 2", "GETDEL a")[1::2] == [1, b"2"]


def test_setrange_refuses_a_huge_offset(redis):
    assert "maximum allowed size" in redis("SETRANGE a 9000000000000 x")


def test_randomkey_reaches_every_part_of_a_database(redis):
    assert redis("RANDOMKEY") == NIL
    keys = {b"%b:%d" % (group, number) for group in (b"a", b"b" * 50) for number in range(150)}
    redis("MSET", *(word for key in keys for word in (key, 1)))
    found = redis.pipeline(*["RANDOMKEY"] * 30)
    assert set(found) <= keys
    assert len(set(found)) > 5
    assert len({key[:1] for key in found}) == 2


@pytest.mark.parametrize(
    ("limits", "requires_users", "stays"),
    [(Limits(), False, True), (Limits(idle_timeout_ms=200_000), False, False), (Limits(), True, False)],
    ids=["default", "configured", "without login"],
)
async def test_idle_text_connections_stay_open(limits, requires_users, stays):
    redis = redis_server()
    service = SimpleNamespace(on_closed=lambda _: None)
    server = Server(service, me=lambda: Identity("router", "r"), limits=limits, requires_users=requires_users)
    server.new_connection = partial(Recognizer, redis.backend, redis)
    port = await server.listen("127.0.0.1", 0)
    peers = [await asyncio.open_connection("127.0.0.1", port) for _ in range(3)]
    for (reader, writer), line in zip(peers[1:], [b"PING\r\n", b'{"command": "ping"}\n'], strict=True):
        writer.write(line)
        await reader.readline()
    connections = list(server.connections)
    for connection in connections:
        connection.sweep(server.loop.time() + 86_400)
    assert [not connection._transport.is_closing() for connection in connections] == [stays] * 3
    for _, writer in peers:
        writer.close()
    await server.drain(grace_s=0)


async def test_a_slow_or_failed_computation_leaves_the_previous_value(monkeypatch):
    monkeypatch.setattr(cached_value, "WAIT_S", 0.001)
    results = asyncio.Queue()

    async def compute():
        if isinstance(result := await results.get(), Exception):
            raise result
        return result

    value = cached_value.CachedValue(compute, 0, lambda _: 1000)
    assert await value.recent() == 0
    for result in (1, 2, ShardUnavailable("Down.")):
        results.put_nowait(result)
    assert await value.current() == 2, "the computation that ran before the call is not enough"
    assert (await value.recent(), results.qsize()) == (2, 1), "it pauses"
    with pytest.raises(ShardUnavailable):
        await value.current()
    assert await value.recent() == 2


@needs("redis-cli")
def test_redis_cli_pipe_sends_text_after_an_array(world, redis):
    command = ["redis-cli", "-h", "127.0.0.1", "-p", str(world.port), "-n", "1", "--pipe"]
    subprocess.run(command, input=b"SET city 'San Jose'\n", check=True, capture_output=True)
    assert redis("GET city") == b"San Jose"


@needs("redis-cli")
@needs("stdbuf")
@pytest.mark.long
def test_redis_cli_stat(world, redis):
    redis("MSET a 1 b 2 c 3")
    keys = sum(int(re.search(r"\d+", line)[0]) for line in info(redis, "keyspace").values())
    command = ["stdbuf", "-oL", "redis-cli", "-h", "127.0.0.1", "-p", str(world.port), "--stat", "-i", "0.2"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as stat, ExitStack() as stack:
        stack.callback(stat.kill)
        until(lambda: re.match(rf"{keys} +[\d.]+M +2 +0 +\d+ \(\+1\)", stat.stdout.readline()))


@needs("prometheus-redis-exporter")
@pytest.mark.long
def test_redis_exporter(world, redis, tmp_path):
    redis.pipeline("MSET a 1 b 2", "SET c 3 EX 1000", *["PING"] * 1000)
    port = free_port()
    command = ["prometheus-redis-exporter", "-redis.addr", world.address, "-web.listen-address", f"127.0.0.1:{port}"]
    wanted = {"up": "1", 'db_keys{db="db1"}': "3", 'db_keys_expiring{db="db1"}': "1", "connected_clients": "2"}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def scrape():
        with opener.open(f"http://127.0.0.1:{port}/metrics") as page:
            return dict(re.findall(r"^redis_(\S+) (\S+)$", page.read().decode(), re.M))

    with _running(command, tmp_path, ("127.0.0.1", port)):
        until(lambda: scrape().items() >= wanted.items())
        until(lambda: float(scrape()["commands_processed_total"]) > 1000)
