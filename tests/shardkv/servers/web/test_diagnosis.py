"""One table of faults: the status, the page in Chromium, `cluster wait` and the metrics give the same answer."""

import itertools
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import contextmanager, suppress
from typing import NamedTuple

import pytest

from shardkv import Admin, KeyspaceFull
from tests.worlds.cluster import frozen, shardkv
from tests.worlds.waiting import until
from tests.worlds.web import repeating, samples, web_world

pytestmark = [pytest.mark.long, pytest.mark.skipif(not shutil.which("chromium"), reason="chromium is not installed")]

TITLES = {"outage": "Outage", "refusing writes": "Writes are refused", "degraded": "Degraded", "serving": "Serving"}
CONFIG = "[launcher]\ncrash_loop_starts = 3\n"


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with web_world(tmp_path_factory.mktemp("diagnosis"), "--nodes", "2", "--shards", "4", config=CONFIG) as running:
        with running.client(timeout=30) as db:
            db.put_many({str(number): os.urandom(2000) for number in range(1000)})
        yield running


@pytest.fixture(scope="module")
def page(world):
    from playwright.sync_api import sync_playwright

    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=shutil.which("chromium")) as browser,
    ):
        page = browser.new_page()
        page.goto(world.web.url)
        page.wait_for_selector(".tile")
        yield page


def cluster(world, *words):
    command = shardkv("cluster", *words, "--data-dir", str(world.data_dir))
    return subprocess.run(command, capture_output=True, text=True, check=False)


# The faults. Each ends with the step that its finding advises.


def fill(put):
    with suppress(KeyspaceFull):
        for number in itertools.count():
            put(str(number))


@contextmanager
def limited(world, name, **options):
    with Admin(world.address) as admin:
        admin.create_keyspace(name, shards=2, max_bytes=1_000_000, **options)
        with world.client(keyspace=name, timeout=30) as db:
            yield admin, db
        admin.set_size(name, max_bytes=100_000_000)


@contextmanager
def full_of_large_values(world):
    with limited(world, "videos") as (_, db):
        fill(lambda key: db.put(key, bytes(400_000)))
        yield


@contextmanager
def above_its_maximum_after_a_restart(world):
    with limited(world, "lowered") as (admin, db):
        db.put_many({str(number): bytes(1000) for number in range(800)})
        admin.set_size("lowered", max_bytes=400_000)
        cluster(world, "restart", "node-1").check_returncode()
        cluster(world, "restart", "node-2").check_returncode()
        yield


@contextmanager
def cache_full_of_jobs(world):
    with limited(world, "cache", cache=True) as (_, db):
        fill(lambda _: db.queue("jobs").put("x" * 50_000))
        yield


@contextmanager
def stopped_writes(world):
    world.run("standby", "stop-writes", "--router", world.address)
    yield
    world.run("standby", "resume-writes", "--router", world.address)


@contextmanager
def slow_removal(world):
    with Admin(world.address, timeout=60) as admin:
        job = admin.remove_node("node-2", rate_bytes_s=5000)
        until(lambda: admin.job(job.id).bytes_done)
        yield admin, job.id
        if admin.job(job.id).ended:  # only a cancelled removal makes the node active again
            job = admin.remove_node("node-2", rate_bytes_s=5000)
        admin.cancel_job(job.id)


@contextmanager
def paused_removal(world):
    with slow_removal(world) as (admin, job):
        admin.pause_job(job)
        yield


@contextmanager
def failed_removal(world):
    with slow_removal(world) as (admin, job):
        admin.change_settings(attempts_max=1)
        cluster(world, "restart", "node-1").check_returncode()
        assert admin.wait_job(job, timeout=60).state == "failed"
        yield


@contextmanager
def crash_loop(world):
    def crash(stop):
        with suppress(ProcessLookupError):
            if pid := world.pid("node-2"):
                os.kill(pid, signal.SIGKILL)
        stop.wait(0.1)

    with repeating(crash):
        yield


@contextmanager
def dead_launcher(world):
    world.kill("launcher")
    yield


class Fault(NamedTuple):
    cause: Callable
    code: str
    verdict: str
    step: str
    wait: str
    """What `cluster wait` does: "ready", "fails at once", "times out", or "cannot ask" without a router."""


FAULTS = [
    Fault(full_of_large_values, "keyspace_full", "refusing writes", "set videos --max-size", "fails at once"),
    Fault(above_its_maximum_after_a_restart, "keyspace_full", "refusing writes", "set lowered --max", "fails at once"),
    Fault(cache_full_of_jobs, "keyspace_full", "refusing writes", "Move those to another keyspace", "fails at once"),
    Fault(stopped_writes, "writes_stopped", "refusing writes", "standby resume-writes", "ready"),
    Fault(paused_removal, "removal_paused", "serving", "job resume", "times out"),
    Fault(failed_removal, "removal_failed", "degraded", "remove-node node-2", "fails at once"),
    Fault(lambda world: frozen(world, "node-2"), "node_down", "outage", "cluster restart node-2", "times out"),
    Fault(lambda world: frozen(world, "meta"), "metadata_down", "degraded", "cluster restart meta", "times out"),
    Fault(lambda world: frozen(world, "router-1"), "process_down", "outage", "restart router-1", "cannot ask"),
    Fault(crash_loop, "crash_loop", "outage", "cluster logs node-2", "times out"),
    Fault(dead_launcher, "launcher_down", "degraded", "cluster restart launcher", "times out"),  # the last: it stays
]


def diagnosis(world):
    """Return the exit code, the verdict and the problems of `cluster status`."""
    done = cluster(world, "status", "--json")
    report = json.loads(done.stdout)
    verdict = report["cluster"]["verdict"]["state"] if report["cluster"] else report["state"]
    findings = (report["cluster"] or report)["findings"]
    return done.returncode, verdict, [each for each in findings if each["severity"] not in ("progress", "note")]


def answers(world, page, code):
    """Return the verdict and the finding with this code, as each place gives them."""
    exit_code, verdict, findings = diagnosis(world)
    metrics = [each for each in samples(world.web.get("/metrics")) if each.value == 1]

    def labels(name):
        return [each.labels for each in metrics if each.name == f"shardkv_{name}"]

    found = [each for each in findings if each["code"] == code]
    on_page = page.locator(f"#findings [data-code={code}]").all_text_contents()
    return {
        "exit code": exit_code,
        "verdicts": (verdict, labels("verdict")[0]["state"], page.inner_text("h1").partition(":")[0].partition(",")[0]),
        "is found": bool(found),
        "page agrees": on_page == [each["text"].replace("`", "") for each in found],
        "metric agrees": [(each["severity"], each["subject"]) for each in labels("finding") if each["code"] == code]
        == [(each["severity"], each["subject"]) for each in found],
    }


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: f"{fault.code}-{fault.cause.__name__}")
def test_all_give_the_same_answer(world, page, fault):
    cluster(world, "wait", "--timeout", "90").check_returncode()
    expected = {
        "exit code": 0 if fault.verdict == "serving" else 3,
        "verdicts": (fault.verdict, fault.verdict, TITLES[fault.verdict]),
        "is found": True,
        "page agrees": True,
        "metric agrees": True,
    }
    with fault.cause(world):
        end = time.monotonic() + 40
        while (seen := answers(world, page, fault.code)) != expected and time.monotonic() < end:
            pass  # each round takes a while
        assert seen == expected
        assert fault.step in page.inner_text(f"#findings [data-code={fault.code}]")
        assert fault.step in cluster(world, "status").stdout.partition("What to do next:")[2]

        done = cluster(world, "wait", "--timeout", "600" if fault.wait == "fails at once" else "1")
        assert done.returncode == (0 if fault.wait == "ready" else 3)
        assert fault.step in done.stderr or fault.wait == "cannot ask", done.stderr
        if fault.code == "keyspace_full":
            for option in ("--ignore-full", "--ignore-restores"):  # the backup unit of 0.11.0 passes the second
                cluster(world, "wait", "--timeout", "60", option).check_returncode()
        elif fault.code.startswith(("removal", "launcher")):
            assert cluster(world, "wait", "--timeout", "1", "--ignore-full").returncode == 3
