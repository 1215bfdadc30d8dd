"""At each step of each operation on a replicated shard, a process is killed or frozen.

The node whose step it is stops there, the fault strikes, and the node continues unless it is the victim. The `learner`
is the node that gets a replica. Afterward the job is done, every counter has each
increment once, each replica holds the same rows, and no tablet is left over. No ISR is ever below `min_isr`.
"""

import itertools
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial

import psutil
import pytest

from shardkv import Admin
from shardkv.errors import InvalidArgument, ShardKVError
from tests.worlds.changes import SMALL, Meta, status_of
from tests.worlds.waiting import until
from tests.worlds.wired_cluster import WiredCluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(180)]

CONFIG = SMALL + "[limits]\nsilence_timeout_ms = 1000\n[router]\npark_ms = 60000\n"
ROWS = {b"%c-row-%03d" % (b"akz"[number % 3], number): b"%d" % number * 20 for number in range(300)}
COUNTERS = [b"a-count", b"f-count", b"p-count", b"z-count"]
TIMEOUT_S = 60
FREEZE_S = 2.5
"""Longer than a takeover, a removal from the ISR, and the watchdog of a fence."""

JOINING = "primary:source.begin learner:target.ship learner:target.staged primary:txn.built primary:txn.applied"
COMMITTING = "learner:target.commit primary:source.commit primary:source.committed"
REWRITING = (
    "primary:owner.fencing primary:owner.fenced primary:owner.staged follower:owner.staged follower:member.ready "
    "primary:owner.commit primary:owner.committed primary:owner.adopt follower:owner.serve follower:owner.drop"
)
STEPS = {
    "move": f"primary:primary.starting {JOINING} primary:source.fencing primary:source.fenced {COMMITTING} "
    "learner:primary.starting primary:source.drop",
    "move_follower": f"{COMMITTING} follower:source.drop",
    "split": REWRITING,
    "merge": REWRITING,
    "hand_over": "primary:primary.held primary:txn.built primary:txn.applied successor:primary.starting",
    "grow": f"primary:source.log primary:primary.starting {JOINING}",
    "shrink": "primary:target.committed primary:target.applied primary:target.serve follower:source.drop",
}
"""By operation: who stops, and where."""


def victims(operation):
    roles = {step.partition(":")[0] for step in STEPS[operation].split()}
    return sorted(roles | {"controller"} | (set() if operation == "grow" else {"follower"}))


CASES = [
    (operation, step, fault, victim)
    for operation, steps in STEPS.items()
    for step in steps.split()
    for victim in victims(operation)
    for fault in ("kill", "freeze")
]


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    directory = tmp_path_factory.mktemp("replica-matrix")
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
        if operation == "merge":
            self.finish(self.split())
        self.shard = self.shards()[0]
        followers = [name for name in self.shard.holders if name != self.shard.node]
        self.roles = {"primary": [self.shard.node], "follower": followers[:1], "successor": followers[1:]}
        self.roles |= {"learner": sorted({*world.nodes} - {*self.shard.holders}), "controller": ["meta"]}

    def shards(self):
        return self.meta.topology().keyspace(self.keyspace).shards

    def finish(self, job):
        job = self.admin.wait_job(job.id, timeout=TIMEOUT_S)
        assert job.state == "done", job

    def split(self):
        (shard,) = self.shards()
        return self.admin.split_shard(shard.id, at=b"m" if isinstance(shard.start, bytes) else 2**63)

    def begin(self):
        admin, shard, roles = self.admin, self.shard.id, self.roles
        return {
            "move": lambda: admin.move_shard(shard, roles["learner"][0], source=self.shard.node),
            "move_follower": lambda: admin.move_shard(shard, roles["learner"][0], source=roles["follower"][0]),
            "hand_over": lambda: admin.move_shard(shard, roles["successor"][0]),
            "split": self.split,
            "merge": lambda: admin.merge_shards(*(each.id for each in self.shards())),
            "grow": lambda: admin.set_replicas(self.keyspace, 3),
            "shrink": lambda: admin.set_replicas(self.keyspace, 1),
        }[self.operation]()

    def stopped(self):
        nodes = self.world.nodes
        return [name for name in nodes if psutil.Process(self.world.pid(name)).status() == psutil.STATUS_STOPPED]

    def interrupt(self, step, fault, victim):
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
        involved = [*self.stopped(), *self.shards()[0].holders, *self.roles[victim]]
        name = next(name for name in involved if name in self.roles[victim])
        world.kill(name) if fault == "kill" else world.signal(name, signal.SIGSTOP)
        for other in {*world.nodes} - {name}:
            world.signal(other, signal.SIGCONT)
        world.restart(name) if fault == "kill" else time.sleep(FREEZE_S)
        resume(world)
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
        assert len(shards) == (2 if self.operation == "split" else 1)
        assert {len(shard.isr) for shard in shards} == {1 if self.operation == "shrink" else 3}
        for shard in shards:
            for name in [shard.node, *{*shard.holders} - {shard.node}]:
                with suppress(InvalidArgument):  # it is the primary already
                    self.finish(self.admin.move_shard(shard.id, name))
                assert dict(db.scan()) == self.rows, name
        until(lambda: all(map(self.is_clean, self.world.nodes)), what="nothing is left over")

    def is_clean(self, name):
        listed = sum(name in shard.holders for shard in self.meta.topology().shards.values())
        tablets = status_of(self.world.proxies[name].address)["engine"]["tablets"]
        return tablets == listed and not any((self.world.directory / name).glob("incoming/*"))


def resume(world):
    for name in ["meta", *world.nodes]:
        world.signal(name, signal.SIGCONT)


@pytest.mark.parametrize(("operation", "step", "fault", "victim"), CASES)
def test_an_operation_loses_nothing_whoever_fails_at_any_step(world, operation, step, fault, victim):
    number = CASES.index((operation, step, fault, victim))
    keyspace, partition = f"case{number}", ("hash", "range")[number // 2 % 2]
    with (
        Admin(world.addresses, timeout=TIMEOUT_S) as admin,
        world.client(keyspace=keyspace, timeout=TIMEOUT_S, direct=False) as routed,
        world.client(keyspace=keyspace, timeout=TIMEOUT_S, direct=True) as direct,
    ):
        admin.create_keyspace(keyspace, partition=partition, shards=1, replicas=1 if operation == "grow" else 3)
        try:
            routed.put_many(ROWS)
            case = Case(world, admin, keyspace, operation)
            admin.wait_ready(timeout=TIMEOUT_S)
            load = partial(case.count, routed, COUNTERS[::2]), partial(case.count, direct, COUNTERS[1::2])
            with repeating(*load, case.check_isr):
                case.interrupt(step, fault, victim)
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
        case, numbers = Case(world, admin, "busy", "split"), itertools.count(100)
        with Admin(world.addresses) as other, repeating(lambda: other.change_settings(jobs_kept=next(numbers))):
            case.finish(case.begin())
        assert [shard.epoch for shard in case.shards()] == [case.shard.epoch + 1] * 2
        admin.drop_keyspace("busy")
