"""The faults and final checks of a cluster with three replicas, in addition to all others."""

import contextlib
import shutil
import signal
import time
from collections import defaultdict
from functools import partial

import psutil

from shardkv.control.shards.node_steps import parse_label
from shardkv_node.engine.options import Options
from shardkv_node.engine.store import Store
from shardkv_node.replication.core.state import HEARTBEAT_S
from tests.model.faults import FAULTS, Fault, change_any, holders
from tests.model.run import TIMEOUT_S, Setup
from tests.worlds.cluster import SMALL_ENGINE
from tests.worlds.waiting import until
from tests.worlds.wired_cluster import wired_cluster

CONFIG = SMALL_ENGINE + '[node]\nreplication_log_bytes = "20M"\n[router]\npark_ms = 60000\n'
"""After the loss of two disks, a shard waits for a snapshot, which takes long on a busy machine."""
MEMORY_BYTES_MAX, DISK_BYTES_MAX = 200 << 20, 100 << 20
REPLICA_FAULTS = {}


def replica_fault(generator):
    """The fault starts and ends with all replicas in sync, and the callers work throughout."""

    @contextlib.contextmanager
    def during(run):
        run.admin.wait_ready(timeout=TIMEOUT_S)
        with run.callers_kept_busy():
            yield from generator(run)
        run.admin.wait_ready(timeout=TIMEOUT_S)

    REPLICA_FAULTS[generator.__name__] = Fault(generator.__name__, during)
    return generator


def _shards(run):
    return [shard for keyspace in run.keyspaces for shard in run.admin.shards(keyspace)]


def _any_primary(run):
    return run.rng.choice(_shards(run)).node


def _wait_replaced(run, node):
    until(lambda: all(shard.node != node for shard in _shards(run)), timeout_s=TIMEOUT_S, what=f"a successor of {node}")


def _wipe(run, *nodes):
    for node in nodes:
        run.world.kill(node)
        shutil.rmtree(run.world.directory / node)
    for node in nodes:
        run.world.restart(node)


@replica_fault
def killed_primary(run):
    node = _any_primary(run)
    yield
    run.world.kill(node)
    _wait_replaced(run, node)
    run.world.restart(node)


@replica_fault
def frozen_primary(run):
    node = _any_primary(run)
    yield
    run.world.signal(node, signal.SIGSTOP)
    _wait_replaced(run, node)
    run.world.signal(node, signal.SIGCONT)


@replica_fault
def cut_off_primary(run):
    """Nobody reaches it. It still reaches its followers, and asks them for leases."""
    node = _any_primary(run)
    yield
    run.world.proxies[node].hold()
    _wait_replaced(run, node)
    run.world.heal()


@replica_fault
def switched_leases(run):
    was_on = run.admin.settings().read_leases
    yield
    for is_on in (not was_on, was_on):
        run.admin.change_settings(read_leases=is_on)
        run.wait_for_callers(1)


@replica_fault
def wiped_node(run):
    yield
    _wipe(run, _any_primary(run))


@replica_fault
def two_wiped_nodes(run):
    yield
    _wipe(run, *run.rng.sample(holders(run.rng.choice(_shards(run))), 2))


@replica_fault
def all_nodes_killed(run):
    yield
    for step in (run.world.kill, run.world.restart):
        for node in run.world.nodes:
            step(node)


@replica_fault
def stopped_node(run):
    node = _any_primary(run)
    yield
    run.world.signal(node, signal.SIGTERM)
    until(lambda: not run.world.runs(node))
    run.world.restart(node)


@replica_fault
def killed_metadata(run):
    yield
    run.world.kill("meta")
    run.wait_for_callers(1)
    run.world.restart("meta")


@replica_fault
def node_lost_during_changes(run):
    yield
    jobs, node = [change_any(run, keyspace) for keyspace in run.keyspaces], _any_primary(run)
    time.sleep(run.rng.uniform(0, 0.4))
    if run.rng.random() < 0.5:
        _wipe(run, node)
    else:
        run.world.kill(node)
        run.world.restart(node)
    run.finish(jobs)


@replica_fault
def other_number_of_copies(run):
    keyspace = run.rng.choice(run.keyspaces)
    yield
    run.finish([run.admin.set_replicas(keyspace, run.rng.choice([1, 5] if len(run.world.nodes) >= 5 else [1]))])
    jobs = run.admin.set_cluster_replicas(3)
    assert keyspace in [job.asked["keyspace"] for job in jobs]
    run.finish(jobs)


def replicas_are_equal_and_bounded(run):
    """Stop the nodes, and compare their stores row by row."""
    run.admin.wait_ready(timeout=TIMEOUT_S)
    time.sleep(8 * HEARTBEAT_S)  # followers learn the last commit index; nothing reports that
    world, shards, copies = run.world, {shard.id for shard in _shards(run)}, defaultdict(list)
    memory = max(psutil.Process(world.pid(node)).memory_info().rss for node in world.nodes)
    for node in world.nodes:
        world.kill(node)
    disk = max(sum(path.stat().st_size for path in (world.directory / node).rglob("*")) for node in world.nodes)
    term, now_ms = 0, time.time_ns() // 1_000_000 + 10_000
    for node in world.nodes:
        path = str(world.directory / node / "store")
        with contextlib.closing(
            Store.open(path, Options(workers=0), post=lambda call: None, now_ms=lambda: now_ms)
        ) as store:
            term = max(term, store.catalog.state.term)
            for tablet, label in store.tablets.labels.items():
                copies[parse_label(label).shard].append(list(_live_rows(store, tablet)))
    for shard in shards:
        assert copies[shard] == 3 * copies[shard][:1], f"the replicas of shard {shard} differ"
    rows = sum(len(copies[shard][0]) for shard in shards)
    print(f"{rows} rows equal; at most {memory >> 20} MiB of memory, {disk >> 20} MiB of disk, term {term}")
    assert rows
    assert memory < MEMORY_BYTES_MAX
    assert disk < DISK_BYTES_MAX
    assert term <= run.rounds.total() + 2, "only restarts add a store term"


def _live_rows(store, tablet):
    start = b""
    while start is not None:
        page = store.scan_page([tablet], start, None, keys_only=True)
        yield from ((key, store.get_row(tablet, key)) for key in page.keys)
        start = page.frontier


def replicated_setup(seed, *, nodes=5, leases=False, **options):
    return Setup(
        seed,
        cluster=partial(wired_cluster, partition="hash", nodes=nodes),
        config=CONFIG + f"[cluster]\nreplicas = 3\nread_leases = {str(leases).lower()}\n",
        faults=[*FAULTS.values(), *REPLICA_FAULTS.values()],
        final_checks=[replicas_are_equal_and_bounded],
        **options,
    )
