"""Writes, splits, merges, drops, moves and crashes, at random between the steps of freezes, flushes and compactions."""

import random
from collections import deque
from dataclasses import replace
from math import inf

import pytest

from shardkv_node.engine import freezer
from shardkv_node.engine.compaction import compactor, flusher
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.rows.columns import DELETE, PUT
from shardkv_node.engine.store import Store
from shardkv_node.engine.tablets.live_rows import LiveRows
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.node.engine.crash_vfs import CrashVfs, keep_some
from tests.node.engine.held_work import paused_store
from tests.node.engine.moving import ADOPTED, Move
from tests.node.engine.store_driver import STORE, TINY, commit_write, open_store, scan

OPTIONS = replace(TINY, memtable_bytes_max=1 << 20, manifest_bytes_max=20_000)
KEYS = [b"k%02d" % number + bytes(number % 3) for number in range(100)]


class SteppedStore:
    """A store whose jobs and steps run one at a time, beside the rows that it should have."""

    def __init__(self, seed):
        self.chance, self.vfs, self.steps = random.Random(seed), CrashVfs(), deque()
        self.store, self.runner = paused_store(self.vfs, OPTIONS)
        self.store.jobs.later = self.runner._post = self.steps.append
        self.shards = [(self.store.tablets.create(b"t"), KEYS[at : at + 25]) for at in range(0, 100, 25)]
        """Each tablet with the keys that it owns, in key order."""
        self.rows, self.samples, self.writes = {}, {}, 0
        self.change = None
        """The running split or merge, and the keys of its new tablets."""

    def rows_of(self, keys):
        return {key: self.rows[key] for key in keys if key in self.rows}

    def write(self):
        self.writes += 1
        for tablet, owned in self.shards:
            keys, value = self.chance.sample(owned, min(4, len(owned))), self.chance.randbytes(30)
            kind = self.chance.choice((PUT, PUT, DELETE))
            write = WriteRequest(tablet, keys, kind, [value * (kind == PUT)] * len(keys))
            write.token = (b"%016d" % tablet, self.writes)
            if not (self.store.tablets.is_fenced(tablet) or self.store.groups.freezing):
                assert commit_write(self.store, write).error is None
                self.rows |= dict.fromkeys(keys, value)
                for key in keys * (kind == DELETE):
                    del self.rows[key]

    def freeze(self):
        self.store.freezer.flush_soon()

    def step(self):
        if self.steps:
            self.steps.popleft()()

    def run_job(self):
        if self.runner.waiting:
            self.runner.waiting.insert(0, self.runner.waiting.pop(self.chance.randrange(len(self.runner.waiting))))
            self.runner.run_next()

    def split_or_merge(self):
        if self.change is not None:
            return
        at = self.chance.randrange(len(self.shards))
        (tablet, keys), splitter = self.shards[at], self.store.splitter
        if at and self.chance.randrange(8) < len(self.shards):
            left, left_keys = self.shards[at - 1]
            self.change = splitter.merge(left, tablet, keys[0], b"t"), [left_keys + keys]
        elif len(keys) > 1:
            cut = self.chance.randrange(1, len(keys))
            self.change = splitter.split(tablet, keys[cut], (b"t", b"t"), keep_whole=True), [keys[:cut], keys[cut:]]

    def end_change(self):
        if self.store.groups.freezing:
            return
        if self.change is not None and (outcome := self.change[0].outcome) is not None:
            (rewrite, keys), self.change = self.change, None
            for source in rewrite.sources:
                self.store.tablets.drop(source.number)
            kept = [shard for shard in self.shards if shard[0] in self.store.tablets.labels]
            self.shards = sorted([*kept, *zip(outcome, keys, strict=True)], key=lambda shard: shard[1])

    def move(self):
        while self.store.groups.freezing:
            self.step()
        tablet, keys = self.chance.choice(self.shards)
        folder = f"/data/{self.vfs.operations}"
        target = Store.open(folder, OPTIONS, vfs=self.vfs, post=lambda call: call(), syncer=InlineSyncer())
        move = Move(self.vfs, self.store, tablet, target, f"{folder}/incoming")
        move.begin_round()
        move.settle()
        assert scan(target, move.finish(ADOPTED)) == self.rows_of(keys)
        target.close()

    def crash(self):
        store = open_store(self.vfs.crash(keep_some(self.vfs.operations, self.chance.choice((0, 50, 100)))), OPTIONS)
        for tablet, keys in self.shards:
            assert scan(store, tablet) == scan(self.store, tablet) == self.rows_of(keys)
            if records := self.store.tablets.find(tablet).records:
                assert scan(store, records.number) == scan(self.store, records.number)
        store.close()

    def measure(self):
        """A bound outside its shard, or at its first key, would split off nothing, again and again."""
        tablet, keys = self.chance.choice(self.shards)
        rows = self.samples.setdefault(tablet, LiveRows(self.store.tablets.find(tablet)))
        while not rows.is_current:
            rows.step(inf)
        assert rows.size().data_bytes or not self.rows_of(keys)
        end = next(iter(KEYS[KEYS.index(keys[-1]) + 1 :]), b"\xff")
        for bound in filter(None, (rows.middle(), self.store.tablets.middle_key(tablet))):
            assert keys[0] < bound < end


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 20))])
def test_nothing_between_the_steps_loses_a_row_or_leaves_a_file(monkeypatch, seed):
    monkeypatch.setattr(flusher, "INSTALLED_TABLETS_MAX", 1 + seed % 3)
    monkeypatch.setattr(freezer, "FROZEN_TABLETS_MAX", 1 + seed % 5)
    monkeypatch.setattr(compactor, "STEP_CHECKS", 2)
    world = SteppedStore(seed)
    weights = {
        "write": 6,
        "freeze": 4,
        "step": 30,
        "run_job": 15,
        "split_or_merge": 3,
        "move": 1,
        "crash": 1,
        "measure": 4,
    }
    for name in world.chance.choices([*weights], [*weights.values()], k=400):
        getattr(world, name)()
        world.end_change()
    while world.steps or world.runner.waiting:
        world.step(), world.run_job(), world.end_change()
    world.crash()
    assert world.change is None and world.store.maintenance.idle and not world.store.health.job_failures
    assert {*world.vfs.list(f"{STORE}/tables")} == world.store.catalog.state.table_names()
