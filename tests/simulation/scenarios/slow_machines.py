"""All disks are slow, or a process is. With longer timeouts, everything must still work."""

from contextlib import contextmanager

from shardkv import Admin, Client, errors
from shardkv.wire.backup import BackupPin
from shardkv.wire.messages import Op
from tests.simulation.stage import Sender, Stage, keep_adding, put
from tests.simulation.story import expect
from tests.simulation.workloads.operations import LOCATION
from tests.simulation.world import redis_connection, scheduler, seams
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.redis_connection import RedisConnection
from tests.simulation.world.scheduler import run

TIMEOUT_S = 120


@contextmanager
def _slow_disks(s, seconds, what):
    """Report the failure of the block."""
    for name in s.cluster.nodes:
        s.cluster.machines[name].disk.slow_s = seconds
    try:
        yield
    except errors.ShardKVError as error:
        expect(False, f"{what} fails on slow disks: {error!r}")
    for name in s.cluster.nodes:
        s.cluster.machines[name].disk.slow_s = 0


def _mset(replicas, sync_s):
    redis_connection.TIMEOUT_S = TIMEOUT_S + 1
    s = Stage(replicas, router={"command_timeout_ms": 1000 * TIMEOUT_S})
    redis = RedisConnection()

    async def call():
        await redis.call("SET", s.a, "0")
        await redis.call("MSET", s.a, "1", s.b, "1", s.c, "1")

    with _slow_disks(s, sync_s, "MSET"):
        task = scheduler.Loop("redis").create_task(call())
        s.story.wait(task.done, 2 * TIMEOUT_S)
        task.result()
    s.expect_no_locks(30)
    return s.end()


def mset_on_slow_replicas():
    return _mset(3, 3.0)


def mset_on_slow_single_copies():
    return _mset(1, 7.0)


def _barriers_beside_slow_commits(what, take_snapshot):
    """A barrier waits for the commits that hold locks, and each of them takes several syncs."""
    s = Stage()
    stop = keep_adding(s, 3, lambda number: [(s.a, s.b, s.c)[number], (s.b, s.c, s.a)[number] + b"1"])
    with _slow_disks(s, 0.8, what):
        run(5)
        for _ in range(2):
            take_snapshot()
    stop()
    s.expect_no_locks(10)
    return s.end()


def backup_beside_slow_commits():
    return _barriers_beside_slow_commits("A backup", lambda: Admin(ROUTERS, timeout=TIMEOUT_S).create_backup(LOCATION))


def snapshot_beside_slow_commits():
    def take():
        with Client("router-1:1", timeout=TIMEOUT_S) as db, db.snapshot():
            pass

    return _barriers_beside_slow_commits("A snapshot", take)


def backup_of_a_node_that_pins_late():
    s = Stage()
    slow = s.node_of(s.b)

    def delay(step):
        if step == "backup.pinned" and scheduler.current().name == slow:
            scheduler.block(2)

    seams.on_failpoint.append(delay)
    try:
        Admin(ROUTERS, timeout=30).create_backup(LOCATION)
    except errors.ShardKVError as error:
        expect(False, f"A backup fails on an overloaded node: {error!r}")
    seams.on_failpoint.remove(delay)
    return s.end()


def barrier_does_not_wait_longer_for_a_commit_in_doubt():
    s = Stage()
    s.stop_at("home.prepared", lambda node: s.faults.kill(node, 9), {s.a: put(b""), s.b: put(b"")}, deadline_ms=500)
    run(2)
    node = Sender(s.node_of(s.b), "router")
    pinned = node.call(Op.BACKUP_PIN, BackupPin([s.route_of(s.b)], is_mark=True, hold_ms=5000))
    expect(run(1, lambda: pinned.is_done), "A barrier holds writes for a commit in doubt.")
    expect("in doubt" in str(pinned.result), f"The error does not name the cause: {pinned.result!r}")
    s.expect_no_locks(15)
    return s.end()
