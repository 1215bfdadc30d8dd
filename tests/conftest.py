"""What holds for every run of the tests, however it was started."""

import gc
import os
import signal
import sys
from collections.abc import Generator, Iterator

import pytest
from hypothesis import HealthCheck, core, is_hypothesis_test, settings
from hypothesis.internal.conjecture import providers

from shardkv import Admin
from tests.cases import SEARCH_SEED
from tests.worlds.cluster import SMALL_ENGINE, ClusterWorld, cluster_world
from tests.worlds.coroutines import pytest_pyfunc_call  # noqa: F401
from tests.worlds.forked import FORKS
from tests.worlds.lazy_imports import bind_loaded_names
from tests.worlds.timeouts import pytest_runtest_teardown, pytest_timeout_set_timer  # noqa: F401
from tests.worlds.whole_runs import (  # noqa: F401
    choose_default_tests,
    put_shared_cluster_last,
    pytest_addoption,
    pytest_runtest_makereport,
    pytest_xdist_make_scheduler,
)

# A shell starts what runs in the background with SIGINT ignored, and every program we start would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or each new process would compile the sources again
sys.dont_write_bytecode = False

# No test may ask a cloud's metadata service for keys, or find a server in the profile of whoever runs it.
os.environ.update(AWS_EC2_METADATA_DISABLED="true", AWS_CONFIG_FILE=os.devnull)

# tests/servers.sh installs there what Debian does not have.
os.environ["PATH"] += f":{sys.prefix}/servers/conda/bin"
os.environ.setdefault("NODE_PATH", f"{sys.prefix}/servers/npm/node_modules")

# For the servers, commands and scripts that tests start; pyproject.toml has the filters of this process.
os.environ["PYTHONWARNINGS"] = ",".join(
    (
        "error::DeprecationWarning",
        "error::PendingDeprecationWarning",
        "ignore:This process:DeprecationWarning:__main__",  # some scripts fork beside their threads on purpose
        "ignore:This process:DeprecationWarning:gevent.os",  # its `Popen` forks beside its own threads, before an exec
        "ignore:This process:DeprecationWarning:billiard.popen_fork",  # a Celery worker replaces a child that has ended
    )
)
FORKS.adopt_environment()

# By default an example that takes over 200 ms is a failure, and on a busy machine any may.
settings.register_profile("any machine", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("any machine")


STARTED_AS_USERS_DO = ("tests/deployment/", "tests/releases/", "tests/shardkv/launcher/", "tests/surroundings/")
STARTED_AS_USERS_DO += ("tests/test_readme",)
"""The long tests with these prefixes get new interpreters instead of forks."""
LONG_TIMEOUT_S = 600
"""For long tests without their own. Some need 40 s of CPU, and get a third of a core."""


def _is_default_run(config: pytest.Config) -> bool:
    return config.getoption("markexpr") == "not long"


def pytest_configure(config: pytest.Config) -> None:
    """Property tests try the same examples in each run of the proof, and new ones in the search."""
    choose_default_tests(config)
    if SEARCH_SEED is None:
        chosen = {"derandomize": True, "max_examples": 25 if _is_default_run(config) else 100}
    else:
        chosen = {"derandomize": False, "max_examples": 200}
        core.global_force_seed = SEARCH_SEED
    settings.register_profile("this run", settings(), database=None, **chosen)
    settings.load_profile("this run")
    # Or each process parses every source file for constants, and the examples depend on what it has imported.
    providers.is_local_module_file = lambda path: False


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Modules and collected tests stay to the end: spare the garbage collector its walks through them."""
    gc.disable()
    try:
        return (yield)
    finally:
        bind_loaded_names()
        gc.freeze()
        gc.set_threshold(10_000)
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_pycollect_makeitem(collector: pytest.Module | pytest.Class, name: str, obj: object) -> list[object] | None:
    """The default run does not build the thousands of cases of long tests, only to deselect them."""
    if not name.startswith("test_") or not _is_default_run(collector.config):
        return None
    marks = [*collector.iter_markers(), *getattr(obj, "pytestmark", ())]
    return [] if any(mark.name == "long" for mark in marks) else None


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Nearly all of the time that a server takes to start goes into its imports."""
    as_users_do = item.get_closest_marker("long") and item.nodeid.startswith(STARTED_AS_USERS_DO)
    FORKS.enabled = not (as_users_do or item.get_closest_marker("new_interpreters"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Generator[None, object, object]:
    """A server's command that runs in this process makes new files private. Later tests need them as other users."""
    before = os.umask(0o022)
    try:
        return (yield)
    finally:
        os.umask(before)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """The search runs only the tests that its seed changes."""
    put_shared_cluster_last(items)
    if SEARCH_SEED is not None:
        items[:] = [item for item in items if item.get_closest_marker("search") or is_hypothesis_test(item.obj)]


def pytest_itemcollected(item: pytest.Item) -> None:
    has_timeout = item.get_closest_marker("timeout") or item.config.getoption("timeout") is not None
    if item.get_closest_marker("long") and not has_timeout:
        item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S))


def pytest_sessionfinish() -> None:
    """Adapters and tasks never close their clients, and Python may warn about each open socket when it exits."""
    if adapters := sys.modules.get("shardkv.contrib.clients"):
        for client in adapters._clients.values():
            client.close()
    if tasks := sys.modules.get("shardkv.client.blocking.client_cache"):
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
