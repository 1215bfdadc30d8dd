"""What competing callers see while the nodes of a replicated cluster fail, with clocks that are 30 s apart."""

import random
import shutil
import signal
from contextlib import closing, contextmanager
from functools import partial

import pytest

from shardkv import Admin
from shardkv_node.engine.options import Options
from shardkv_node.engine.store import Store
from tests.worlds.fragile_node import lose_unsynced
from tests.worlds.hot_keys import linearizable
from tests.worlds.nemesis import Nemesis
from tests.worlds.proxy import Way
from tests.worlds.releases import LAST, release
from tests.worlds.replicated_hosts import READY_TIMEOUT_S, busiest_node, is_out_of_sync
from tests.worlds.rivals import rivals
from tests.worlds.waiting import until
from tests.worlds.wired_cluster import WiredCluster

pytestmark = pytest.mark.timeout(600)

CONFIG = "[cluster]\nreplicas = 3\n[engine]\nmemtable_bytes_max = 4194304\n[router]\npark_ms = 60000\n"


@pytest.fixture
def cluster(tmp_path):
    with closing(WiredCluster(tmp_path, partition="hash", nodes=3, routers=1, config=CONFIG)) as world:
        world.run_instead("shardkv_node", "tests.worlds.fragile_node")
        world.start()
        with Admin(world.addresses, timeout=45) as admin:
            admin.wait_ready(timeout=READY_TIMEOUT_S)
            yield world, admin
            admin.wait_ready(timeout=READY_TIMEOUT_S)
            assert {shard.state for shard in admin.verify()} == {"equal"}
        assert "Traceback" not in output_of(world)
    first, second, third = (lasting_rows(tmp_path / f"node-{number}") for number in (1, 2, 3))
    assert first
    assert first == second == third


def lasting_rows(data_dir):
    """The rows without an expiry of a stopped node. `verify` does not compare their versions."""
    rows = {}
    with closing(Store.open(str(data_dir / "store"), Options(workers=0), post=lambda _: None)) as store:
        for tablet in store.tablets.labels:
            start = b""
            while start is not None:
                page = store.scan_page([tablet], start, None, keys_only=True)
                rows |= {key: row for key in page.keys if (row := store.get_row(tablet, key)) and not row[2]}
                start = page.frontier
    return rows


def output_of(world):
    return "".join(path.read_text() for path in world.directory.glob("*.out"))


@contextmanager
def killed(world, node):
    world.kill(node)
    yield
    world.restart(node)


@contextmanager
def wiped(world, node):
    with killed(world, node):
        shutil.rmtree(world.directory / node)
        yield


@contextmanager
def frozen(world, node):
    world.signal(node, signal.SIGSTOP)
    yield
    world.signal(node, signal.SIGCONT)


def fail_over(world, admin, fault, node, wait_for_round):
    with fault(world, node):
        until(lambda: is_out_of_sync(admin, node))
        wait_for_round()
    admin.wait_ready(timeout=READY_TIMEOUT_S)


def test_a_killed_primary_is_replaced_and_returns_without_a_snapshot(cluster):
    world, admin = cluster
    with rivals(world.addresses) as wait_for_round:
        fail_over(world, admin, killed, busiest_node(admin), wait_for_round)
    assert "snapshot_installed" not in output_of(world)


@pytest.mark.long
def test_clients_of_the_last_release_see_no_error(cluster):
    world, admin = cluster
    with rivals(world.addresses, release(LAST).python) as wait_for_round:
        for fault in (killed, frozen, killed, frozen):
            fail_over(world, admin, fault, busiest_node(admin), wait_for_round)
    assert "snapshot_installed" not in output_of(world)


@pytest.mark.long
def test_each_node_in_turn_loses_its_disk(cluster):
    world, admin = cluster
    with rivals(world.addresses) as wait_for_round, linearizable(world):
        for node in world.nodes:
            fail_over(world, admin, wiped, node, wait_for_round)
    assert "snapshot_installed" in output_of(world)


@pytest.mark.long
@pytest.mark.parametrize("way", Way)
def test_histories_are_linearizable_under_all_faults(cluster, way):
    world, admin = cluster
    with rivals(world.addresses) as wait_for_round, linearizable(world):
        for fault in (killed, frozen):
            fail_over(world, admin, fault, busiest_node(admin), wait_for_round)
        wait_for_round()
        for node in world.nodes:
            world.kill(node)
        assert sum(lose_unsynced(world.directory / node) for node in world.nodes), "the power loss took nothing"
        for node in world.nodes:
            world.restart(node)
        admin.wait_ready(timeout=READY_TIMEOUT_S)
        deaf = busiest_node(admin)
        world.wires.do(partial(world.proxies[deaf].hold, way))
        until(partial(is_out_of_sync, admin, deaf))
        wait_for_round()
        world.heal()
        admin.wait_ready(timeout=READY_TIMEOUT_S)
        Nemesis(world, world.nodes, rng=random.Random(1), rounds=1).run()
        wait_for_round()
