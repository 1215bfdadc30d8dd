"""Loops that run for long continue after many refusals, each of which ends an ordinary call."""

import threading
import time
from collections import Counter
from itertools import count
from types import SimpleNamespace

import pytest

from shardkv import Overloaded
from shardkv.backup import cluster, consistent_snapshot, create
from shardkv.client.blocking import client_partitions
from shardkv.client.blocking.transport import BlockingTransport
from shardkv.client.core import retries, watch_groups
from shardkv.client.core.calls import complete
from shardkv.client.core.watch import WatchPlan
from shardkv.wire.messages import Op
from tests.shardkv.backup.world import cluster as backup_cluster
from tests.worlds.waiting import until

REFUSALS = 8


def behind():
    return Overloaded("Behind.", detail={"retry_after_ms": 1, "behind": "reads"})


def racing_clock():
    """Return a module `time` whose clock passes a minute with each reading."""
    return SimpleNamespace(monotonic=count(step=60).__next__, sleep=lambda seconds: None, time=time.time)


@pytest.fixture
def db(shared_cluster):
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(), timeout=60, direct=False) as client:
        yield client


def overload(monkeypatch):
    """Refuse the next calls of each class, as if at the end of their timeouts. Returns the attempts by class."""
    attempts = Counter()
    exchange = BlockingTransport.exchange
    pause_after = retries.Attempts._pause_after

    def refusing(transport, calls, timeout_s, deadline):
        kind = type(calls[0]).__name__
        attempts[kind] += 1
        if attempts[kind] > REFUSALS:
            return exchange(transport, calls, timeout_s, deadline)
        for call in calls:
            call.request()
            complete(call, behind())
        return None

    def pause(self, errors, left_s):
        return pause_after(self, errors, 0.1 if isinstance(errors[0], Overloaded) else left_s)

    monkeypatch.setattr(BlockingTransport, "exchange", refusing)
    monkeypatch.setattr(retries.Attempts, "_pause_after", pause)
    return attempts


def test_a_worker(db, monkeypatch):
    monkeypatch.setattr("shardkv.base.outages.PAUSE_MAX_S", 0)
    db.queue("q").put("job")
    attempts = overload(monkeypatch)
    stop = threading.Event()
    db.queue("q").work(lambda job: stop.set(), stop=stop)
    assert stop.is_set()
    assert max(attempts.values()) > REFUSALS


def test_the_keeper_of_a_lock(db, monkeypatch):
    lock = db.lock("lock", ttl=600, auto_extend=True)
    monkeypatch.setattr(type(lock), "_until_extension_s", lambda *_: 0.01)
    monkeypatch.setattr(type(lock), "_is_extension_due", lambda *_: True)
    with lock:
        attempts = overload(monkeypatch)
        until(lambda: attempts["WriteCall"] > REFUSALS)
    monkeypatch.undo()
    assert not db.exists("lock")


def test_a_watch_and_a_subscription(db, monkeypatch):
    take = WatchPlan.take
    answers = Counter()

    def refusing(plan, group, outcome, now):
        answers[plan] += 1
        take(plan, group, behind() if answers[plan] <= REFUSALS else outcome, now)

    monkeypatch.setattr(watch_groups, "PAUSE_MAX_S", 0)
    with db.watch("k") as watch, db.subscribe("news") as subscription:
        monkeypatch.setattr(WatchPlan, "take", refusing)
        db.put("k", "v")
        db.topic("news").publish("hello")
        assert next(watch).value == b"v"
        assert next(subscription).payload == "hello"


def test_the_reader_of_a_partition_unless_it_has_a_timeout(db, monkeypatch):
    db.put("{a}k", "v")
    [partition] = db.partitions(prefix="{a}")
    overload(monkeypatch)
    monkeypatch.setattr(client_partitions, "PATIENCE_S", 400)
    monkeypatch.setattr(client_partitions, "time", clock := racing_clock())
    monkeypatch.setattr("shardkv.base.retrying.time", clock)
    with pytest.raises(Overloaded):
        list(db.scan_partition(partition, timeout=1))
    assert list(db.scan_partition(partition)) == [(b"{a}k", b"v")]


def test_the_steps_of_a_backup_or_restore_outlast_their_timeout(monkeypatch):
    def attempt(*arguments, **options):
        if next(attempts) % REFUSALS:
            raise behind()
        return "done"

    attempts = count(1)
    monkeypatch.setattr("shardkv.base.retrying.time", racing_clock())
    monkeypatch.setattr(consistent_snapshot, "time", racing_clock())
    monkeypatch.setattr(consistent_snapshot, "take_snapshot", attempt)
    busy = cluster.Cluster(None, 30, 0, print)
    assert busy.retrying(attempt, lambda error: None) == "done"
    assert consistent_snapshot.take_snapshot_patiently(busy, None, consistent_snapshot.BarrierBudget(), 30) == "done"


@pytest.mark.long
def test_a_backup_and_the_restore_of_a_prefix(tmp_path, monkeypatch):
    def refusing(link, op, *arguments, send=cluster.NodeLink.send, **options):
        if op in (Op.BACKUP_SHARD, Op.RESTORE_INSTALL):
            sent[op] += 1
            if sent[op] <= create.SNAPSHOTS_WITHOUT_PROGRESS_MAX + 1:
                raise behind()
        send(link, op, *arguments, **options)

    sent = Counter()
    with backup_cluster(tmp_path / "cluster", 1) as world, world.client(timeout=60) as db:
        db.put("k", "saved")
        monkeypatch.setattr(cluster.NodeLink, "send", refusing)
        world.admin.create_backup(tmp_path / "backups")
        db.put("k", "spoiled")
        overload(monkeypatch)
        world.admin.restore_backup(tmp_path / "backups", keyspace="default", prefix="k", replace=True)
        monkeypatch.undo()
        assert db.get("k") == b"saved"
