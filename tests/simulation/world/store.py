"""The metadata store: the real SQLite one, either inside the metadata process or behind a network, as etcd is."""

import asyncio
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count

from shardkv.errors import MetadataUnavailable, OutcomeUnknown
from shardkv.servers.metadata.sqlite_store import SqliteStore
from shardkv.servers.metadata.store import NO_LEASE
from tests.simulation.world import network, scheduler
from tests.simulation.world.scheduler import rng

ETCD = "etcd"
TIMEOUT_S = 2.0
SYNCHRONOUS_FULL = 2


class ObservedStore(SqliteStore):
    """Reports its contents to the simulation, and then each change."""

    def __init__(self, directory, on_entries):
        directory.mkdir(exist_ok=True)
        super().__init__(directory)
        self._on_entries = on_entries
        self.cut_power = None
        """If set, it is called during the next transaction, and must kill the process."""
        on_entries(self.revision, self._rows("1"), whole=True)
        scheduler.current().on_kill[self._db.close] = None

    def _apply(self, puts, lease=NO_LEASE):
        if self.cut_power is not None:
            self._lose_power(puts, lease)
        super()._apply(puts, lease)
        self._on_entries(self.revision, puts, whole=False)

    def _lose_power(self, puts, lease):
        """Leave the files as they are before the sync of a transaction: its log has all of it, or some."""
        log = self.path.with_name(f"{self.path.name}-wal")
        is_synced = self._db.execute("PRAGMA synchronous").fetchone()[0] >= SYNCHRONOUS_FULL
        synced_bytes = log.stat().st_size if is_synced and log.exists() else 0
        self._write(self.revision + 1, puts, leased=lease != NO_LEASE)
        database, logged = self.path.read_bytes(), log.read_bytes()
        self.cut_power()  # closing the database rewrites both files
        for path in self.path.parent.glob(f"{self.path.name}*"):
            path.unlink()
        self.path.write_bytes(database)
        log.write_bytes(logged[: rng.choice([len(logged), rng.randint(synced_bytes, len(logged))])])
        raise scheduler.Killed


class Etcd:
    """The server. `trouble`: the chance that a request, its reply or an event of a watch is late."""

    def __init__(self):
        self.store = self.loop = None
        self.trouble = 0.0
        self._lease_ids = count(1)

    async def serve(self, store, stop):
        store._lease_ids = self._lease_ids  # as in etcd, or an old holder could renew a new lease
        self.store, self.loop = store, scheduler.current()
        await stop.wait()

    def delay_s(self):
        return rng.choice([0.3, 1, 3, 6]) * rng.random() if rng.random() < self.trouble else rng.uniform(0, 0.003)


class EtcdClient:
    """A `MetaStore` whose watches are late, and whose transactions may be applied after the caller gave up."""

    label = ETCD

    def __init__(self, etcd):
        self._etcd, self._loop = etcd, scheduler.current()

    async def _call(self, error, name, *arguments, **options):
        etcd, client, reply = self._etcd, self._loop, self._loop.create_future()
        if etcd.loop is None or etcd.loop.dead:
            await network.reach(client.name, client.name)
            raise MetadataUnavailable("etcd refuses connections.")

        async def request():
            await asyncio.sleep(etcd.delay_s())
            await network.reach(client.name, ETCD)
            result = await getattr(etcd.store, name)(*arguments, **options)
            await network.reach(ETCD, client.name)
            client.call_later(etcd.delay_s(), lambda: reply.done() or reply.set_result(result))

        etcd.loop.create_task(request())
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                return await reply
        raise error("etcd did not answer.")

    def __getattr__(self, name):
        if name not in ("get", "read", "txn", "grant", "keep_alive", "revoke"):
            raise AttributeError(name)
        return partial(self._call, OutcomeUnknown if name in ("txn", "revoke") else MetadataUnavailable, name)

    async def members(self):
        return []

    async def follow(self, since, on_changes):
        await self.get("cluster")
        server, events = self._etcd.loop, asyncio.Queue()
        watch = server.create_task(self._etcd.store.follow(0, lambda changes: events.put_nowait(changes)))
        try:
            while not server.dead and not network.is_cut(ETCD, self._loop.name):
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.5):
                        changes = await events.get()
                    await asyncio.sleep(self._etcd.delay_s() if events.empty() else 0)
                    on_changes(changes)
        finally:
            watch.cancel()
        raise MetadataUnavailable("The watch of etcd has ended.")


@asynccontextmanager
async def open_store(opener, data_dir):
    """In place of the real one. The settings of the process carry `opener`."""
    yield opener(data_dir)
