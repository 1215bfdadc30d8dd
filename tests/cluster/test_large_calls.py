"""Many large calls at once, on nodes and a router that have 256 MiB each: with control groups, TLS and replicas."""

import asyncio
import os
import socket
import ssl
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
import redis

from shardkv import AsyncClient, Client, ShardKVError
from shardkv.limits import MIB
from shardkv.wire.checks import PUT
from shardkv.wire.frames import HEADER_BYTES, Read, Write, decode_reply
from tests.worlds.control_groups import ControlGroup
from tests.worlds.echo_server import HELLO, frame
from tests.worlds.ports import kept_port
from tests.worlds.secure import Pki
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

CALLERS = int(os.environ.get("LARGE_CALLERS", "20"))
TIMEOUT_S = 240
PICTURE = os.urandom(1_000_000)
PICTURES = [b"picture:%d" % number for number in range(20)]
FILM = os.urandom(2_000_000)
both_ways = pytest.mark.parametrize("direct", [True, False], ids=["direct", "routed"])


class SmallCluster:
    def __init__(self, directory, stack):
        self.directory, self._stack = directory, stack
        self.pki = Pki(directory / "tls")
        (directory / "config.toml").write_text(self.pki.config(users=False))
        self.groups = {}
        self.port, meta_port = kept_port(), kept_port()
        self.address = f"127.0.0.1:{self.port}"
        meta = "--meta", f"127.0.0.1:{meta_port}"
        layout = "--nodes", 3, "--replicas", 3, "--shards", 6
        self._start("meta", "meta", "--port", meta_port, "--data-dir", directory / "meta", *layout)
        self._start("router", "router-1", "--name", "router-1", "--port", self.port, *meta)
        for name in ("node-1", "node-2", "node-3"):
            self._start("node", name, "--name", name, "--port", kept_port(), "--data-dir", directory / name, *meta)

    def _start(self, role, name, *options):
        group = self.groups[name] = self._stack.enter_context(ControlGroup(memory_bytes=256 * MIB))
        words = [sys.executable, "-m", "shardkv", role, "run", "--config", self.directory / "config.toml", *options]
        with (self.directory / f"{name}.out").open("w") as output:
            process = self._stack.enter_context(subprocess.Popen(group.command(words), stdout=output, stderr=output))
        self._stack.callback(process.kill)

    def client(self, kind=Client, **options):
        return kind(self.address, ca_file=self.pki.ca, timeout=TIMEOUT_S, **options)

    def redis(self):
        timeouts = {"socket_timeout": TIMEOUT_S, "socket_connect_timeout": TIMEOUT_S}
        return redis.Redis("127.0.0.1", self.port, ssl=True, ssl_ca_certs=str(self.pki.ca), retry=None, **timeouts)

    def connect(self):
        context = ssl.create_default_context(cafile=self.pki.ca)
        peer = context.wrap_socket(socket.create_connection(("127.0.0.1", self.port)), server_hostname="shardkv")
        peer.sendall(frame(HELLO))
        peer.recv(4096)
        return peer

    def is_serving(self):
        with suppress(ShardKVError), self.client() as db:
            db.put_many(dict.fromkeys(PICTURES, PICTURE))
            return True


@pytest.fixture(scope="module")
def small_cluster(tmp_path_factory):
    with ExitStack() as stack:
        cluster = SmallCluster(tmp_path_factory.mktemp("small"), stack)
        until(cluster.is_serving, timeout_s=120)
        yield cluster


@pytest.fixture
def cluster(small_cluster, monkeypatch):
    # redis-py would load all certificates of the system for each connection.
    monkeypatch.setenv("SSL_CERT_FILE", str(small_cluster.pki.ca))
    for group in small_cluster.groups.values():
        group.peak_bytes = 0
    yield small_cluster
    print("peaks in MiB:", {name: group.peak_bytes // MIB for name, group in small_cluster.groups.items()})
    assert not [name for name, group in small_cluster.groups.items() if group.kills]
    assert not [each.name for each in small_cluster.directory.glob("*.out") if "Traceback" in each.read_text()]


async def all_at_once(cluster, call, *, direct):
    clients = [cluster.client(AsyncClient, direct=direct) for _ in range(CALLERS)]
    try:
        for _ in range(20):  # a client learns the nodes from its first calls
            await asyncio.gather(*(db.get_many(["a", "b", "c", "d", "e"]) for db in clients), asyncio.sleep(0.05))
        await asyncio.gather(*map(call, clients, range(CALLERS), strict=False))
    finally:
        await asyncio.gather(*(db.close() for db in clients))


def in_threads(call):
    with ThreadPoolExecutor(CALLERS) as threads:
        return list(threads.map(call, range(CALLERS)))


@both_ways
async def test_readers(cluster, direct):
    async def read(db, _):
        assert [value == PICTURE for value in (await db.get_many(PICTURES)).values()] == [True] * len(PICTURES)

    await all_at_once(cluster, read, direct=direct)


@both_ways
async def test_scans(cluster, direct):
    async def scan(db, _):
        assert [value == PICTURE async for _, value in db.scan(prefix="picture:", limit=3)] == [True] * 3

    await all_at_once(cluster, scan, direct=direct)


def test_reads_of_a_snapshot(cluster):
    with cluster.client() as db, db.snapshot() as snapshot:
        assert in_threads(lambda _: len(snapshot.get_many(PICTURES[:10]))) == [10] * CALLERS


def test_redis_readers(cluster):
    with cluster.redis() as db:
        assert all(in_threads(lambda _: db.mget(PICTURES[:10]) == [PICTURE] * 10))


def test_peers_that_stall_do_not_stop_others(cluster):
    with ExitStack() as stack, cluster.client(direct=False) as db:
        write = frame(Write(1, 0, 0, None, None, 0, PUT, [b"never"], [4 * FILM]))
        for _ in range(10):
            stack.enter_context(cluster.connect()).sendall(frame(Read(1, 0, 0, None, PICTURES)))
            stack.enter_context(cluster.connect()).sendall(write[:-1])
        db.put("beside", FILM)
        assert len(db.get_many(PICTURES)) == len(PICTURES)
    log = (cluster.directory / "router-1.out").read_text()
    assert "slow_peer_closed_for_memory" not in log


def test_slow_readers_get_their_replies(cluster):
    def read_slowly(_):
        with cluster.connect() as peer, peer.makefile("rb") as replies:
            peer.sendall(frame(Read(1, 0, 0, 1000 * TIMEOUT_S, PICTURES[:10])))
            size = int.from_bytes(replies.read(HEADER_BYTES))
            assert size > len(PICTURE), decode_reply(replies.read(size))
            started.append(peer)
            body = bytearray()
            while len(started) < CALLERS and len(body) < size / 2:
                body += replies.read(20_000)
                time.sleep(0.2)
            assert len(started) == CALLERS, "some wait for the slow ones"
            return decode_reply(body + replies.read(size - len(body))).values == [PICTURE] * 10

    started = []
    assert all(in_threads(read_slowly))


async def test_routed_writers(cluster):
    await all_at_once(cluster, lambda db, number: db.put(f"film:{number}", FILM), direct=False)


def test_blocking_writers(cluster):
    with cluster.client() as db:
        for _ in range(100):
            db.get("a")
        in_threads(lambda number: db.put(f"film:{number}", FILM))
        assert db.count(prefix="film:") == CALLERS


def test_redis_writers(cluster):
    with cluster.redis() as db:
        assert all(in_threads(lambda number: db.set(f"film:{number}", FILM)))


async def test_direct_writers_of_8_mb(cluster):
    series = 4 * FILM
    await all_at_once(cluster, lambda db, number: db.put(f"series:{number}", series), direct=True)


async def test_direct_writers_of_the_largest_values_and_a_scan_of_their_few_keys(cluster):
    largest = os.urandom(16 * MIB)
    await all_at_once(cluster, lambda db, number: db.put(f"largest:{number % 6}", largest), direct=True)
    async with cluster.client(AsyncClient) as db:
        assert [value == largest async for _, value in db.scan(prefix="largest:")] == [True] * min(6, CALLERS)
