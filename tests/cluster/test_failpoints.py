"""A real node is killed at each failpoint of a change of a shard: once for an only copy, and once with replicas.

Afterward the job is done, every counter has each increment once, each replica holds the same rows, and no tablet is
left over. No ISR is ever below `min_isr`. tests/simulation/interruptions.py has all other victims and faults.
"""

import itertools
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial

import psutil
import pytest

from shardkv import Admin
from shardkv.errors import InvalidArgument, ShardKVError
from tests.worlds.change_steps import DROPPED, SHARD_OPERATIONS, split_in_half
from tests.worlds.changes import SMALL, Meta, status_of
from tests.worlds.leftovers import check_whole, left_over
from tests.worlds.waiting import until
from tests.worlds.wired_cluster import WiredCluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(180)]

CONFIG = SMALL + "[limits]\nsilence_timeout_ms = 1000\n[router]\npark_ms = 60000\n"
ROWS = {b"%c-row-%03d" % (b"akz"[number % 3], number): b"%d" % number * 20 for number in range(300)}
COUNTERS = [b"a-count", b"f-count", b"p-count", b"z-count"]
TIMEOUT_S = 60


def one_case_for_each_failpoint():
    """The changes that pass a failpoint take turns."""
    passing = {}
    for name, operation in SHARD_OPERATIONS.items():
        has_replicas = max(operation.replicas_before, operation.replicas_after) > 1
        for step in operation.steps:
            passing.setdefault((step.partition(":")[2], has_replicas), []).append((name, step))
    return [cases[number % len(cases)] for number, cases in enumerate(passing.values())]


CASES = one_case_for_each_failpoint()


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    directory = tmp_path_factory.mktemp("failpoints")
    with closing(WiredCluster(directory, partition="hash", nodes=4, routers=1, config=CONFIG)) as found:
        found.run_instead("shardkv_node", "tests.worlds.stopping_node", str(directory))
        found.start()
        with Admin(found.addresses, timeout=TIMEOUT_S) as admin:
            admin.change_settings(auto_spread=False, auto_balance=False)  # the tests choose the primaries
        yield found


@contextmanager
def repeating(*calls):
    """Repeat each call in a thread during the block. An error fails the test."""
    stop = threading.Event()

    def repeat(call):
        call()
        while not stop.wait(0.03):
            call()

    with ThreadPoolExecutor(len(calls)) as pool:
        running = [pool.submit(repeat, call) for call in calls]
        try:
            yield
        finally:
            stop.set()
        for each in running:
            each.result()


class Case:
    """One operation, in a keyspace of its own."""

    def __init__(self, world, admin, keyspace, operation):
        self.world, self.admin, self.keyspace, self.operation = world, admin, keyspace, operation
        self.meta = Meta(world.proxies["meta"].address)
        self.rows = dict(ROWS)
        if operation.kind == "merge":
            self.finish(split_in_half(admin, self.shards()[0]))
            self.wait_clean()  # or the node stops for the last steps of the split
        self.shard = self.shards()[0]
        self.roles = operation.roles(self.shard, world.nodes)

    def shards(self):
        return self.meta.topology().keyspace(self.keyspace).shards

    def finish(self, job):
        job = self.admin.wait_job(job.id, timeout=TIMEOUT_S)
        assert job.state == "done", job

    def begin(self):
        return self.operation.begin(self.admin, self.shards(), self.roles)

    def stopped(self):
        nodes = self.world.nodes
        return [name for name in nodes if psutil.Process(self.world.pid(name)).status() == psutil.STATUS_STOPPED]

    def kill_at(self, step):
        world, (role, point) = self.world, step.split(":")
        files = [world.directory / f"{name}@{point}" for name in self.roles[role]]
        try:
            for file in files:
                file.touch()
            job = self.begin()
            until(self.stopped, what=f"the {role} stops at {point}")
        finally:
            for file in files:
                file.unlink(missing_ok=True)
        name = self.stopped()[0]
        world.kill(name)
        resume(world)  # several learners may have stopped
        world.restart(name)
        self.finish(job)

    def count(self, db, keys):
        for key in keys:
            self.rows[key] = b"%d" % (int(self.rows.get(key, 0)) + 1)
            assert db.incr(key) == int(self.rows[key]) and db.get(key) == self.rows[key]

    def check_isr(self):
        with suppress(ShardKVError):
            assert all(len(shard.isr) >= shard.min_isr for shard in self.shards())

    def check_replicas(self, db):
        """Read all rows from each replica in turn."""
        self.admin.wait_ready(timeout=TIMEOUT_S)
        shards = self.shards()
        assert len(shards) == (2 if self.operation.kind == "split" else 1)
        assert {len(shard.isr) for shard in shards} == {self.operation.replicas_after}
        if self.operation.kind == "drop":
            self.rows = {key: value for key, value in self.rows.items() if not key.startswith(DROPPED)}
        for shard in shards:
            for name in [shard.node, *{*shard.holders} - {shard.node}]:
                with suppress(InvalidArgument):  # it is the primary already
                    self.finish(self.admin.move_shard(shard.id, name))
                assert dict(db.scan()) == self.rows, name
        self.wait_clean()
        check_whole(self.meta.topology())

    def wait_clean(self):
        until(lambda: all(map(self.is_clean, self.world.nodes)), what="no tablet is left over")
        if self.operation.replicas_after == 1:
            until(lambda: not left_over(self.world), what="nothing is left over")

    def is_clean(self, name):
        listed = sum(name in shard.holders for shard in self.meta.topology().shards.values())
        tablets = status_of(self.world.proxies[name].address)["engine"]["tablets"]
        return tablets == listed and not any((self.world.directory / name).glob("incoming/*"))


def resume(world):
    for name in world.nodes:
        world.signal(name, signal.SIGCONT)


@pytest.mark.parametrize(("change", "step"), CASES)
def test_a_node_killed_at_a_failpoint_loses_nothing(world, change, step):
    number, operation = CASES.index((change, step)), SHARD_OPERATIONS[change]
    keyspace, partition = f"case{number}", ("hash", "range")[number // 2 % 2]
    with (
        Admin(world.addresses, timeout=TIMEOUT_S) as admin,
        world.client(keyspace=keyspace, timeout=TIMEOUT_S, direct=False) as routed,
        world.client(keyspace=keyspace, timeout=TIMEOUT_S, direct=True) as direct,
    ):
        admin.create_keyspace(keyspace, partition=partition, shards=1, replicas=operation.replicas_before)
        try:
            routed.put_many(ROWS)
            case = Case(world, admin, keyspace, operation)
            admin.wait_ready(timeout=TIMEOUT_S)
            load = partial(case.count, routed, COUNTERS[::2]), partial(case.count, direct, COUNTERS[1::2])
            with repeating(*load, case.check_isr):
                case.kill_at(step)
            case.check_replicas(routed)
            assert not [file for file in world.directory.glob("*.out") if "Traceback" in file.read_text()]
        except BaseException as error:
            error.add_note(world.logs())
            raise
        finally:
            resume(world)
            admin.drop_keyspace(keyspace)


def test_other_transactions_do_not_abort_a_split(world):
    with Admin(world.addresses, timeout=TIMEOUT_S) as admin, world.client(keyspace="busy", timeout=TIMEOUT_S) as db:
        admin.create_keyspace("busy", shards=1, replicas=3)
        db.put_many(ROWS)
        case, numbers = Case(world, admin, "busy", SHARD_OPERATIONS["split_replicas"]), itertools.count(100)
        with Admin(world.addresses) as other, repeating(lambda: other.change_settings(jobs_kept=next(numbers))):
            case.finish(case.begin())
        assert [shard.epoch for shard in case.shards()] == [case.shard.epoch + 1] * 2
        admin.drop_keyspace("busy")
