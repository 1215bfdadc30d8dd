"""The lanes of the project's own tests."""

import fnmatch
import os
import subprocess
import time
from functools import partial
from types import SimpleNamespace

from tests.battery import pool
from tests.battery.cpu import NICEST, become_idle
from tests.battery.lanes import (
    ALWAYS_QUICK,
    COMPUTING,
    DEFAULT,
    DEFAULT_WORKERS,
    LONG_WORKERS,
    ONLY_COMPUTING,
    PARTS,
    Job,
    Lanes,
)
from tests.battery.project import ROOT

FILES = [path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py")]


def take_all(waiting, lanes):
    return list(iter(partial(waiting.take, lanes, None, []), None))


def test_every_job_is_taken_once():
    jobs = [Job(file, is_long) for file in FILES for is_long in (False, True)]
    waiting = Lanes(ROOT, jobs, {})
    taken = [job for lanes in DEFAULT_WORKERS + LONG_WORKERS for job in take_all(waiting, lanes)]
    assert sorted(taken) == sorted(jobs)


def test_only_one_worker_boots_machines():
    jobs = [Job(file, True) for file in FILES if "\nfrom tests.worlds.machines " in (ROOT / file).read_text("utf-8")]
    assert sum(bool(take_all(Lanes(ROOT, jobs, {}), lanes)) for lanes in LONG_WORKERS) == 1


def test_a_worker_starts_with_the_longest_work_and_stays_in_its_folder(tmp_path):
    durations = {"a/short": 1, "a/long": 10, "b/only": 8}
    waiting = Lanes(tmp_path, [Job(file, False) for file in durations], durations)
    job = None
    order = [(job := waiting.take([DEFAULT], job, [])).file for _ in durations]
    assert order == ["a/long", "a/short", "b/only"]


def test_each_pattern_matches_a_file():
    assert [pattern for pattern in (*ONLY_COMPUTING, *PARTS, *ALWAYS_QUICK) if not fnmatch.filter(FILES, pattern)] == []


def test_idle_priority():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True, preexec_fn=become_idle) as idle:
        assert os.getpriority(os.PRIO_PROCESS, idle.pid) == NICEST
        assert os.sched_getscheduler(idle.pid) == os.SCHED_IDLE


def test_a_starved_worker_does_not_hang_if_one_look_finds_it_asleep(monkeypatch):
    long_ago_s = time.monotonic() - 2 * pool.HUNG_AFTER_S
    worker = SimpleNamespace(lanes=[COMPUTING], last_heard_s=long_ago_s, process=SimpleNamespace(pid=0))
    monkeypatch.setattr(pool, "family_wants_cpu", lambda pid: True)
    assert not pool.Worker.hangs(worker)
    monkeypatch.setattr(pool, "family_wants_cpu", lambda pid: False)
    assert not pool.Worker.hangs(worker)
    worker.last_heard_s = long_ago_s
    assert pool.Worker.hangs(worker)
