"""What holds for every run of the tests, however it was started."""

from __future__ import annotations

import functools
import gc
import importlib
import os
import signal
import sys
from collections.abc import Generator, Iterator
from contextlib import suppress

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from shardkv import Admin
from tests.worlds.cluster import SMALL_ENGINE, ClusterWorld, cluster_world
from tests.worlds.coroutines import pytest_pyfunc_call  # noqa: F401
from tests.worlds.forked import FORKS
from tests.worlds.timeouts import pytest_runtest_teardown, pytest_timeout_set_timer  # noqa: F401

# A shell starts what runs in the background with SIGINT ignored, and every program we start would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# tests/servers.sh installs there what Debian does not have.
os.environ["PATH"] += f":{sys.prefix}/servers/conda/bin"
os.environ.setdefault("NODE_PATH", f"{sys.prefix}/servers/npm/node_modules")

# By default an example that takes over 200 ms is a failure, and on a busy machine any may.
settings.register_profile("any machine", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("any machine")


ORDER = (
    *("tests/simulation/", "tests/model/", "tests/test_", "tests/cluster/", "tests/security/", "tests/releases/"),
    *(f"tests/shardkv/{part}/" for part in ("launcher", "backup", "web", "admin", "cli", "client")),
    *("tests/router/", "tests/node/engine/test_", "tests/node/replication/"),
    *(f"tests/shardkv/{part}" for part in ("tables/test_notes", "locks/", "queues/", "transactions/")),
)
"""First the longest files, then those that wait for processes and disks."""
ASK_FOR_SHARED_CLUSTER = tuple(f"tests/shardkv/{part}/" for part in ("locks", "queues", "tables", "transactions"))
"""Their fixtures do so only while they run, since the same tests also use an `Engine`."""
LONG_TIMEOUT_S = 600
"""For long tests without their own. Some need 40 s of CPU, and get a third of a core."""


def _is_default_run(config: pytest.Config) -> bool:
    return config.getoption("markexpr") == "not long"


def pytest_configure(config: pytest.Config) -> None:
    """In the default run, property tests try 25 in 100 examples, and do not borrow constants from the sources."""
    if _is_default_run(config):
        settings.register_profile("default run", settings(), max_examples=25)
        settings.load_profile("default run")
        providers.is_local_module_file = lambda path: False  # or each process parses every source file


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Generator[None, object, object]:
    """Modules and collected tests stay to the end: spare the garbage collector its walks through them."""
    gc.disable()
    try:
        _import_share(session.config)
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(10_000)
        gc.enable()


def _import_share(config: pytest.Config) -> None:
    """Have each process import another share of the test files first.

    In a fresh clone, all would otherwise rewrite the assertions of the same file at the same time.
    """
    worker = getattr(config, "workerinput", None)
    if worker is None or config.args != config.getini("testpaths") or config.getoption("part", None):
        return
    files = sorted(config.rootpath.glob("tests/**/test_*.py"))
    for file in files[int(worker["workerid"].removeprefix("gw")) :: worker["workercount"]]:
        with suppress(Exception, pytest.skip.Exception):  # the collection reports it
            importlib.import_module(".".join(file.relative_to(config.rootpath).with_suffix("").parts))


@pytest.hookimpl(tryfirst=True)
def pytest_pycollect_makeitem(collector: pytest.Module | pytest.Class, name: str, obj: object) -> list[object] | None:
    """The default run does not build the thousands of cases of long tests, only to deselect them."""
    if not name.startswith("test_") or not _is_default_run(collector.config):
        return None
    marks = [*collector.iter_markers(), *getattr(obj, "pytestmark", ())]
    return [] if any(mark.name == "long" for mark in marks) else None


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Imports would take a fifth of the default run. The long battery starts its processes as users do."""
    FORKS.enabled = not any(item.get_closest_marker(name) for name in ("long", "new_interpreters"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Generator[None, object, object]:
    """A server's command that runs in this process makes new files private. Later tests need them as other users."""
    before = os.umask(0o022)
    try:
        return (yield)
    finally:
        os.umask(before)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """The slow files first: several processes share the files, and a short one is the best one to end with.

    The default run ends with the files that use `shared_cluster`, which costs CPU time from its start on, even idle.
    """
    late = set()
    if _is_default_run(config):
        late = {
            item.path
            for item in items
            if "shared_cluster" in item.fixturenames or item.nodeid.startswith(ASK_FOR_SHARED_CLUSTER)
        }

    @functools.cache
    def rank(file: str) -> list[bool]:
        return [config.rootpath / file in late, *(not file.startswith(start) for start in ORDER)]

    items.sort(key=lambda item: rank(item.nodeid.partition("::")[0]))


def pytest_itemcollected(item: pytest.Item) -> None:
    has_timeout = item.get_closest_marker("timeout") or item.config.getoption("timeout") is not None
    if item.get_closest_marker("long") and not has_timeout:
        item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S))


def pytest_sessionfinish() -> None:
    """Adapters and tasks never close their clients, and Python may warn about each open socket when it exits."""
    if adapters := sys.modules.get("shardkv.contrib.clients"):
        for client in adapters._clients.values():
            client.close()
    if tasks := sys.modules.get("shardkv.client.blocking.locating"):
        for cached in gc.get_referents(tasks._client):  # an `lru_cache` has no other way to list its values
            if isinstance(cached, tasks.Client):
                cached.close()


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWorld]:
    """The running cluster of all tests that leave one as they found it: three nodes, two routers, small memtables.

    Starting a cluster costs as much as a hundred tests, and a keyspace nothing: take a `new_keyspace` of it, and
    neither stop its processes nor change its nodes, settings or shards.
    """
    directory = tmp_path_factory.mktemp("shared-cluster")
    with cluster_world(directory, "--nodes", "3", "--routers", "2", config=SMALL_ENGINE) as world:
        with Admin(world.address) as admin:
            admin.change_settings(auto_balance=False)  # else the data of one test could move the shards of another
        yield world
