"""The workers of a node take only idle cores, but their jobs finish on a busy machine too."""

import errno
import os
import queue
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, contextmanager
from itertools import count

import psutil
import pytest

from shardkv_node.engine.compaction import worker_priority
from shardkv_node.engine.compaction.worker_process import WorkerProcess, worker_command
from shardkv_node.engine.options import Options
from shardkv_node.engine.store import Store
from tests.node.engine.store_driver import commit, scan
from tests.worlds.cluster import SMALL_ENGINE, cluster_world
from tests.worlds.control_groups import ControlGroup
from tests.worlds.waiting import until

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or os.sched_getscheduler(0) != os.SCHED_OTHER, reason="needs the normal policy of Linux"
)
ROWS = {b"%05d" % number: b"value" for number in range(20_000)}


@contextmanager
def node_store(directory, command=()):
    """Yield a store whose workers are those of a node, and a function that writes ROWS and awaits their flush."""
    posted = queue.SimpleQueue()
    options = Options(durability="os", disk_reserve_bytes=0)

    def flush():
        commit(store, tablet, list(ROWS.items()))
        store.freezer.flush()
        while not store.maintenance.flushed:
            posted.get(timeout=40)()
        assert not store.health.job_failures and scan(store, tablet) == ROWS

    with closing(Store.open(str(directory), options, post=posted.put, later=posted.put)) as store:
        tablet = store.tablets.create(b"t")
        store.jobs.runner._workers["flush"]._command = tuple(command)
        yield store, flush


def test_a_worker_gives_way_at_the_cores_but_not_at_the_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(worker_priority, "STARVED_SHARE", 0)
    with node_store(tmp_path) as (store, _):
        pid = store.jobs.runner._workers["flush"]._started_process().pid
        assert os.sched_getscheduler(pid) == os.SCHED_IDLE
        assert psutil.Process(pid).ionice().ioclass == psutil.IOPRIO_CLASS_BE


@pytest.mark.long
@pytest.mark.parametrize("cores", [0, 0.3], ids=["no quota", "quota"])
@pytest.mark.parametrize("is_privileged", [True, False], ids=["privileged", "unprivileged"])
def test_a_flush_finishes_while_another_program_keeps_its_cores_busy(tmp_path, monkeypatch, cores, is_privileged):
    """Both have one core, so that other tests keep the rest. At its first priority, the flush would take minutes."""
    if not is_privileged:
        monkeypatch.setattr(worker_priority, "leave_idle_policy", lambda pid: False)
    with ExitStack() as stack:
        one_core = ["taskset", "--cpu-list", str(max(os.sched_getaffinity(0)))]
        confined = stack.enter_context(ControlGroup(cores=cores)).command(one_core) if cores else one_core
        busy = stack.enter_context(subprocess.Popen([*confined, "sh", "-c", "while :; do :; done"]))
        stack.callback(busy.kill)
        store, flush = stack.enter_context(node_store(tmp_path, [*confined, *worker_command()]))
        flush()
        (pid,) = store.jobs.runner.worker_pids
        assert os.sched_getscheduler(pid) == os.SCHED_OTHER and psutil.Process(pid).nice() > psutil.Process().nice()
        next_pid = store.jobs.runner._workers["compaction"]._started_process().pid
        assert os.sched_getscheduler(next_pid) == os.SCHED_OTHER, "the next worker does not starve first"


@pytest.mark.long
def test_a_node_under_a_quota_flushes_while_it_is_written_to(tmp_path):
    with (
        ControlGroup(cores=0.3) as group,
        cluster_world(tmp_path, "--nodes=1", "--shards=2", config=SMALL_ENGINE) as world,
        world.client(timeout=60) as db,
    ):
        group.add(world.pid("node-1"))

        def has_flushed():
            db.put_many({os.urandom(8): bytes(100) for _ in range(200)})
            return db.status()["nodes"]["node-1"]["engine"]["flushes"] >= 5

        until(has_flushed, timeout_s=60)


@pytest.mark.long
def test_nothing_waits_for_a_starved_worker_to_exit(tmp_path, monkeypatch):
    """A killed worker needs a core to exit, which takes over ten seconds beside four busy programs."""
    monkeypatch.setattr(worker_priority, "leave_idle_policy", lambda pid: False)
    monkeypatch.setattr(worker_priority, "core_use", lambda pid: (0.0, True))
    with ExitStack() as stack:
        store, flush = stack.enter_context(node_store(tmp_path, ["sleep", "1000"]))
        feeder = store.jobs.runner._workers["flush"]
        starved = feeder._started_process()._process
        stack.callback(starved.kill)
        starved.kill, feeder._command = lambda: None, ()
        flush()
        store.close()
        assert starved.poll() is None


def test_a_worker_stays_watched_after_a_check_has_failed(monkeypatch):
    checks, starved = count(), threading.Event()

    def core_use(pid):
        if next(checks) == 2:
            raise OSError(errno.EMFILE, "Too many open files")
        return 0.0, True

    monkeypatch.setattr(worker_priority, "core_use", core_use)
    monkeypatch.setattr(worker_priority, "CHECK_INTERVAL_S", 0.001)
    worker = WorkerProcess(("sleep", "1000"), starved.set)
    try:
        assert starved.wait(10)
    finally:
        worker.stop()
