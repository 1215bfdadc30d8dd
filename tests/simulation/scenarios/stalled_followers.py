"""A follower that cannot compact one of its shards (S15). Each write to that shard is flushed, so it soon stalls."""

import asyncio
from contextlib import suppress
from itertools import count

from shardkv import AsyncClient, Client, errors
from shardkv.control.shards.node_steps import label_on
from tests.simulation.stage import Stage
from tests.simulation.story import FOREVER_S, expect
from tests.simulation.workloads.damage import DamagedShard
from tests.simulation.workloads.operations import attempt
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import peek, rng, run

STALL_TABLES = 12
"""The default of `l0_stall_tables`."""


class _Stall:
    """Steady writes to the shard of `a`, which is never compacted on some nodes."""

    def __init__(self, stage, names):
        self._stage, self._names = stage, names
        self.shard = stage.shard_of(stage.a)
        self.acknowledged, self.written_at = {}, peek()
        self.tables_max = 0
        self._is_over = False
        for name in names:
            self._skip_compactions(name)
        self._writing = scheduler.Loop("stalled").create_task(self._write())

    def _store(self, name):
        return self._stage.cluster.machines[name].process._store

    def _tablets(self, name):
        store, label = self._store(name), label_on(name, self.shard)
        own = [number for number, each in store.tablets.labels.items() if each == label]
        return {*own, *store.committed.hidden_tablets(own, create=False)}

    def _skip_compactions(self, name):
        compactor = self._store(name).compactor
        pick = compactor._pick
        compactor._pick = lambda skipped: pick(skipped if self._is_over else self._tablets(name).union(skipped))

    def _flush(self, name):
        store = self._store(name)
        self.tables_max = max(self.tables_max, store.catalog.most_level0_tables)
        with suppress(errors.StorageError):
            store.freezer.flush_soon()

    async def _write(self):
        async with AsyncClient(ROUTERS, timeout=10, direct=rng.random() < 0.5) as db:
            for number in count():
                if self._is_over:
                    return
                rows = {self._stage.a + b"%d" % number: b""}
                with suppress(errors.TryAgain, errors.OutcomeUnknown):
                    await db.put_many(rows)
                    self.acknowledged, self.written_at = self.acknowledged | rows, peek()
                for name in self._names:
                    self._stage.cluster.machines[name].loop.call_soon(self._flush, name)
                await asyncio.sleep(0.08)

    def write_beside(self, seconds):
        """The other shards have their replicas on the same nodes."""
        s, end = self._stage, peek() + seconds
        with Client(ROUTERS, timeout=1) as db:
            while peek() < end:
                error = attempt(db.put_many, {s.b: "", s.c: ""})
                expect(error is None, f"A stalled follower stops the writes of another shard: {error!r}")
                expect(attempt(db.get, s.a) is None, "A stalled follower stops the reads of its shard.")
                run(0.25)
        # The last flush may have ended after the last write.
        self.tables_max = max(self.tables_max, *(self._store(name).catalog.most_level0_tables for name in self._names))
        expect(self.tables_max >= STALL_TABLES, f"The scenario has no stall: {self.tables_max} tables.")

    @property
    def in_sync(self):
        return {*self._stage.shard_of(self._stage.a).isr}

    def end(self):
        s, self._is_over = self._stage, True
        for name in self._names:
            s.cluster.machines[name].loop.call_soon(self._store(name).maintenance.schedule)
        s.faults.heal()
        s.story.wait(self._writing.done)
        expect(run(20, lambda: len(self.in_sync) == 3), "A follower does not return after its compaction.")
        with Client(ROUTERS, timeout=5) as db:
            expect(attempt(db.put, s.a, "") is None, "Writes do not resume after the compaction.")
            expect(self.acknowledged.items() <= dict(db.scan(prefix=s.a)).items(), "The shard has lost a write.")
        return s.end()


def _followers(stage):
    shard = stage.shard_of(stage.a)
    return rng.sample(sorted({*shard.holders} - {shard.node}), 2)


def follower_cannot_compact_a_shard():
    """The shard waits for a few seconds, and then continues without that replica."""
    s = Stage(3)
    stalled, _ = _followers(s)
    stall = _Stall(s, [stalled])
    stall.write_beside(12)
    expect(peek() - stall.written_at < 1, "A shard waits for a follower that it does not need.")
    expect(stalled not in stall.in_sync, "A stalled follower counts as in sync.")
    expect(stalled in s.shard_of(s.b).isr, "A stalled follower is removed from another shard.")
    return stall.end()


def stalled_follower_is_needed():
    """The other follower is down, so the writes to the shard have to wait."""
    s = Stage(3)
    stalled, other = _followers(s)
    s.faults.terminate(other, FOREVER_S)
    run(4)
    stall = _Stall(s, [stalled])
    stall.write_beside(9)
    expect(stalled in stall.in_sync and peek() - stall.written_at > 5, "A shard does without a replica that it needs.")
    return stall.end()


def primary_is_stalled_too():
    s = Stage(3)
    stall = _Stall(s, [_followers(s)[0]])
    run(3)
    # Its writes are held by now, so the primary would get no more tables.
    primary = s.cluster.machines[s.node_of(s.a)].process._store
    primary.committed.stalled_tablets = lambda: stall._tablets(s.node_of(s.a))
    stall.write_beside(7)
    expect(len(stall.in_sync) == 3, "A load that is too much for all nodes removes a follower.")
    del primary.committed.stalled_tablets
    return stall.end()


def old_primary_ignores_a_stall():
    """The follower then protects itself, at the cost of its other shards."""
    s = Stage(3)
    shipping = s.cluster.machines[s.node_of(s.a)].process._replication.core.primary.shipping
    shipping._note_stalled = lambda peer, shards: None
    stall = _Stall(s, [_followers(s)[0]])
    run(12)
    expect(STALL_TABLES < stall.tables_max < 3 * STALL_TABLES, f"The tables of a follower pile up: {stall.tables_max}")
    return stall.end()


def damaged_follower_is_needed():
    """It cannot be fetched again while the other follower is down, so it keeps applying the writes."""
    s = Stage(3)
    s.admin.change_settings(auto_spread=False)  # the controller learns of the damage only after a few seconds
    shard = DamagedShard(s.story, 3, is_cache=False)
    document = s.cluster.topology.keyspaces["damaged"].shards[0]
    shard.node, other = rng.sample(sorted({*document.holders} - {document.node}), 2)
    s.faults.terminate(other, FOREVER_S)
    run(4)
    end = peek() + 5
    writing = scheduler.Loop("damaged").create_task(shard.run(lambda: peek() > end))
    store = s.cluster.machines[shard.node].process._store
    with Client(ROUTERS, timeout=1) as db:
        while peek() < end - 0.5:
            error = attempt(db.put_many, dict.fromkeys([s.a, s.b, s.c], ""))
            expect(error is None, f"A damaged follower stops the writes of another shard: {error!r}")
            run(0.25)
    expect(store.admission.damage_refusals(), "The scenario has no damage that keeps tables from being compacted.")
    s.story.wait(writing.done)
    expect(not shard.refusals, f"A shard with a healthy primary refuses writes: {shard.refusals[:1]}")
    s.faults.heal()
    return s.end()


def damaged_primary_is_needed():
    """It stays in sync as a follower, and the intact replica serves the shard."""
    s = Stage(3)
    shard = DamagedShard(s.story, 3, is_cache=False)

    def document():
        return s.cluster.topology.keyspaces["damaged"].shards[0]

    s.faults.terminate(rng.choice(sorted({*document().holders} - {document().node})), FOREVER_S)
    run(11)  # until the primaries are spread
    shard.node, end = document().node, peek() + 14
    writing = scheduler.Loop("damaged").create_task(shard.run(lambda: peek() > end))
    expect(run(13, lambda: document().node != shard.node), "A damaged replica stays the primary.")
    s.story.wait(writing.done, 20)
    expect(document().node != shard.node and shard.node in document().isr, "A damaged replica is no follower.")
    s.faults.heal()
    return s.end()
