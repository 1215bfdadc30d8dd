"""A cluster that counts, and callers of a keyspace in it."""

import asyncio
import json
import random
import signal
import socket
import ssl
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from typing import NamedTuple

from shardkv import Admin, AsyncClient, Client
from tests.worlds.metered_server import switch_off
from tests.worlds.secure import SecureCluster
from tests.worlds.waiting import first_result, until
from tests.worlds.wired_cluster import WiredCluster

MEMTABLE, CACHE, DISK, FULL_CACHE = PLACES = "memtable", "cache", "disk", "disk, full cache"
"""Where the rows are. On the disk, their filters and indexes are in memory. A full cache has no room for indexes."""
CONFIG = "[engine]\nworkers = 0\nscrub_bytes_per_s = 0\n"
"""Without workers, the counts include compactions."""
TIMEOUT_S = 60
GROUP_ROWS = 30
CONNECTIONS = 16
UPKEEP = {"status", "metrics", "routes", "ping", "replicate"}
"""Requests that an idle cluster has too."""


class Setup(NamedTuple):
    layout: str = "hash"
    """Or "range", or "tags": a hash keyspace in which each group of rows has a tag."""
    shards: int = 16
    replicas: int = 1
    value_bytes: int = 200
    ttl: int | None = None
    is_secure: bool = False
    """With TLS and a login, on four nodes instead of two."""
    is_asyncio: bool = False

    def __str__(self):
        changed = [f"{name}={value}" for name, value in self._asdict().items() if value != self._field_defaults[name]]
        return ",".join(changed) or "plain"


@contextmanager
def metered_cluster(directory, *, is_secure):
    if is_secure:
        world = SecureCluster(directory, config=CONFIG, nodes=4)
    else:
        world = WiredCluster(directory, partition="hash", nodes=2, routers=1, config=CONFIG)
    for program in "shardkv_node", "shardkv_router":
        world.run_instead(program, "tests.worlds.metered_server", str(directory), program)
    with closing(world):
        world.start()
        yield world


class Site(ExitStack):
    """A keyspace with the rows of a setup, and its callers."""

    def __init__(self, world, setup):
        super().__init__()
        self.world, self.setup, self.place = world, setup, MEMTABLE
        self.nodes = min(len(world.nodes), setup.shards)
        groups = max(12, 900_000 // setup.value_bytes // GROUP_ROWS)
        self.keys = [self.prefix(group) + b"%02d" % row for group in range(groups) for row in range(GROUP_ROWS)]
        self.value = bytes(setup.value_bytes)
        self.keyspace = "1"  # the Redis port selects it by number

    def prefix(self, group):
        return (b"{%04d}" if self.setup.layout == "tags" else b"(%04d)") % group

    def some(self, rows):
        """Return keys from all over the keyspace."""
        return self.keys[:: len(self.keys) // rows][:rows]

    def load(self):
        world, setup = self.world, self.setup
        self.admin = self.enter_context(world.admin() if setup.is_secure else Admin(world.addresses, timeout=TIMEOUT_S))
        self.admin.change_settings(auto_balance=False, auto_split=False, auto_merge=False)
        shape = {"shards": setup.shards}
        if setup.layout == "range":
            shape = {"partition": "range", "split_at": self.some(setup.shards)[1:]}
        self.admin.create_keyspace(self.keyspace, replicas=setup.replicas, timeout=TIMEOUT_S, **shape)
        self.callback(self.admin.drop_keyspace, self.keyspace)
        self.admin.wait_ready(timeout=TIMEOUT_S)
        self._owner = self.enter_context(world.client(timeout=TIMEOUT_S))
        self._connect(world.new_user("write", keyspace=self.keyspace) if setup.is_secure else {})
        chance = random.Random(0)
        self.db.put_many({key: chance.randbytes(setup.value_bytes) for key in self.keys}, ttl=setup.ttl)
        until(self._is_direct, what="the connections to the nodes")

    def _connect(self, login):
        options = {"keyspace": self.keyspace, "timeout": TIMEOUT_S, **login}
        self.db = self.enter_context(Client(self.world.addresses, **options))
        self.run = self.enter_context(asyncio.Runner()).run
        self.aio = AsyncClient(self.world.addresses, **options)
        self.routed = AsyncClient(self.world.addresses, direct=False, **options)
        self.callback(self.gather, [self.aio.close(), self.routed.close()])
        self._redis = []
        for _ in range(CONNECTIONS):
            link = socket.create_connection(self.world.proxies["router-1"].target, TIMEOUT_S)
            if login:
                link = ssl.create_default_context(cafile=login["ca_file"]).wrap_socket(link, server_hostname="shardkv")
            self._redis.append((self.enter_context(link), self.enter_context(link.makefile("rb"))))
        if login:
            self.redis(*[[(b"AUTH", login["user"].encode(), login["password"].encode())]] * CONNECTIONS)
        self.redis(*[[(b"SELECT", self.keyspace.encode())]] * CONNECTIONS)

    def _is_direct(self):
        keys = self.some(200)
        return not self.cost(lambda _: (self.db.get_many(keys), self.run(self.aio.get_many(keys))))["routed"]

    # Calls

    def call(self, method, *arguments, **options):
        """Call the client of the setup."""
        if self.setup.is_asyncio:
            return self.run(getattr(self.aio, method)(*arguments, **options))
        return getattr(self.db, method)(*arguments, **options)

    def scan(self, rows, **options):
        async def collect():
            return [row async for row in self.aio.scan(**options)]

        assert len(self.run(collect()) if self.setup.is_asyncio else [*self.db.scan(**options)]) == rows

    def transact(self, read, written=()):
        def blocking(tx):
            tx.get_many(read)
            for key in written:
                tx.put(key, self.value)

        async def awaiting(tx):
            await tx.get_many(read)
            for key in written:
                tx.put(key, self.value)

        self.call("transact", awaiting if self.setup.is_asyncio else blocking)

    def gather(self, calls):
        async def together():
            await asyncio.gather(*calls)

        self.run(together())

    def redis(self, *pipelines):
        """Send each list of commands on a separate connection. The router is frozen so that all arrive in one tick."""
        self.world.signal("router-1", signal.SIGSTOP)
        try:
            for (link, _), commands in zip(self._redis, pipelines, strict=False):
                link.sendall(b"".join(map(_encoded, commands)))
        finally:
            self.world.signal("router-1", signal.SIGCONT)
        for (_, replies), commands in zip(self._redis, pipelines, strict=False):
            for _ in commands:
                _skip_reply(replies)

    # Counts

    @contextmanager
    def rows_in(self, place, without=None):
        """Start with empty caches, and perhaps without an accelerator. Rows cannot return to the memtable."""
        if self.place == MEMTABLE != place:
            self.admin.compact()
        self.place = place
        with ExitStack() as patches:
            patches.callback(self._order, without=None)
            switch_off(without, patches)
            self._order(without=without, is_cache_full=place == FULL_CACHE)
            yield

    def cost(self, call):
        """Return the counts of one call, by the columns of the table, and by operation."""
        before = self._order() if self.place in (DISK, FULL_CACHE) else self._counts()
        call(self)
        return self._counts() - before

    def _order(self, **orders):
        """Let all servers carry out orders, which always empty the caches of rows. Returns the counts after that."""
        for name in *self.world.nodes, *self.world.routers:
            draft = self.world.directory / "orders"
            draft.write_text(json.dumps(orders))
            draft.rename(draft.with_name(f"{name}.orders"))
        return self._counts()

    def _counts(self):
        def whole_status():
            status = self._owner.status()
            # A commit across shards continues after its answer.
            return all(node["up"] and not node["transactions"]["locks"] for node in status["nodes"].values()) and status

        status = first_result(whole_status, what="the status of all nodes")
        counts = Counter(status["metered"], routed=_requests(status["router"]))
        for node in status["nodes"].values():
            engine = node["engine"]
            counts.update({name.upper(): number for name, number in node["requests"].items() if name not in UPKEEP})
            counts.update(
                node["metered"],
                requests=_requests(node),
                blocks=engine["blocks_read"],
                bytes=engine["table_read_bytes"],
                decoded=engine["rows_decoded"],
                rejected=engine["filter_rejections"],
                passed=engine["filter_false_positives"],
            )
        return counts


def _requests(status):
    return sum(number for name, number in status["requests"].items() if name not in UPKEEP)


def _encoded(words):
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


def _skip_reply(replies):
    line = replies.readline()
    assert line[:1] in (b"+", b":", b"$", b"*") and line != b"$-1\r\n", line
    if line.startswith(b"$"):
        replies.read(int(line[1:]) + 2)
    elif line.startswith(b"*"):
        for _ in range(int(line[1:])):
            _skip_reply(replies)
