"""Random histories in which syncs, jobs and their callbacks arrive late, as from threads, with power losses between.

Freezes and changes of the manifest wait for the disk in the background. Meanwhile, the owner of the store continues.
"""

import random
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from shardkv.errors import StorageError
from shardkv_node.engine.log.syncer import Done, attempt
from shardkv_node.engine.rows.columns import PUT
from shardkv_node.engine.store import Store
from shardkv_node.engine.tools.verify import verify_store
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.cases import seeds
from tests.node.engine.crash_vfs import CrashVfs, keep_everything, keep_some
from tests.node.engine.store_driver import STORE, TINY, Rows, open_store, scan

State = dict[bytes, Rows]
"""Rows by label."""


class LateSyncer:
    """Runs syncs when it is told to, and posts their callbacks."""

    def __init__(self, posted: deque[Callable[[], None]]) -> None:
        self._posted = posted
        self._waiting: deque[tuple[Callable[[], None], Done]] = deque()

    def submit(self, sync: Callable[[], None], done: Done, *, delay_s: float = 0.0, may_block: bool = False) -> None:
        self._waiting.append((sync, done))

    def run_next(self) -> None:
        if self._waiting:
            sync, done = self._waiting.popleft()
            error = attempt(sync)
            self._posted.append(lambda: done(error))

    def hurry(self) -> None: ...

    def close(self) -> None:
        self._waiting.clear()


class History:
    """A store beside a model. `states[n]` is what it holds after n changes."""

    def __init__(self, seed: int, durability: Any) -> None:
        self.chance = random.Random(seed)
        self.vfs = CrashVfs()
        self.posted: deque[Callable[[], None]] = deque()
        self.log_syncer, self.manifest_syncer = LateSyncer(self.posted), LateSyncer(self.posted)
        options = replace(TINY, durability=durability, frozen_memtables_max=self.chance.choice((1, 2)))
        self.store = Store.open(STORE, options, vfs=self.vfs, post=self.posted.append, syncer=self.log_syncer)
        self.store.catalog._syncer = self.manifest_syncer
        self.store.tablets.create_many([b"0", b"1"])
        self.states: list[State] = [{b"0": {}, b"1": {}}]
        self.acknowledged = 0
        self.busy = False
        """Whether a group is in flight."""

    def step(self) -> None:
        """Let a thread or the owner do one thing."""
        kind = self.chance.choices(("log", "manifest", "post", "write", "flush", "tablets"), (25, 10, 30, 30, 2, 3))[0]
        if kind == "log":
            self.log_syncer.run_next()
        elif kind == "manifest":
            self.manifest_syncer.run_next()
        elif kind == "post" and self.posted:
            self.posted.popleft()()
        elif kind == "write" and not self.busy and not self.store.admission.stalled:
            self.write()
        elif kind == "flush" and not self.busy:
            self.store.freezer.flush()
        elif kind == "tablets" and not self.busy:
            self.store.groups.between_groups(self.replace_tablet)

    def write(self) -> None:
        label = self.chance.choice(list(self.states[-1]))
        keys = [b"%02d" % self.chance.randrange(40) for _ in range(3)]
        values = [self.chance.randbytes(50) for _ in keys]
        rows = {**self.states[-1][label], **dict(zip(keys, values, strict=True))}
        self.states.append({**self.states[-1], label: rows})
        (number,) = self.store.tablets.labelled(label)
        group = self.store.writer.log_group([WriteRequest(number, keys, PUT, values)])
        self.busy = True

        def done(error: StorageError | None) -> None:
            assert error is None
            self.busy, self.acknowledged = False, len(self.states) - 1
            self.store.writer.apply_group(group)

        if self.store.log.sync_due():
            self.store.log.start_sync(done)
        else:
            done(None)

    def replace_tablet(self) -> None:
        """Drop the oldest tablet, and create an empty one."""
        oldest, *others = self.states[-1]
        (number,) = self.store.tablets.labelled(oldest)
        self.states.append({label: self.states[-1][label] for label in others})
        self.store.tablets.drop(number)
        new = b"%d" % len(self.states)
        self.states.append({**self.states[-1], new: {}})
        self.store.tablets.create(new)
        self.acknowledged = len(self.states) - 1

    def check_power_loss(self) -> None:
        """After a power loss now, the store opens with every acknowledged change."""
        synced = self.store.options.durability == "always"
        survivor = self.vfs.crash(keep_some(self.chance.randrange(1000), 50) if synced else keep_everything)
        store = open_store(survivor)
        found = {label: scan(store, number) for number, label in store.tablets.labels.items()}
        assert found in self.states[self.acknowledged :]
        store.close()
        assert verify_store(survivor, STORE).problems == []


@pytest.mark.parametrize("durability", ["always", "interval", "os"])
@pytest.mark.parametrize("seed", seeds(1, long=19))
def test_nothing_is_lost_and_no_file_is_left_while_syncs_are_late(seed: int, durability: str) -> None:
    history = History(seed, durability)
    for _ in range(400):
        history.step()
        if history.chance.random() < 0.05:
            history.check_power_loss()
    for _ in range(1000):
        history.log_syncer.run_next()
        history.manifest_syncer.run_next()
        while history.posted:
            history.posted.popleft()()
    store, vfs = history.store, history.vfs
    assert not history.busy and store.maintenance.idle and not store.groups.waiting
    assert {label: scan(store, number) for number, label in store.tablets.labels.items()} == history.states[-1]
    tables = {path for path in vfs.files if path.startswith(f"{STORE}/tables/")}
    assert tables == {f"{STORE}/tables/{name}" for name in store.catalog.state.table_names()}
    store.close()
    history.check_power_loss()
