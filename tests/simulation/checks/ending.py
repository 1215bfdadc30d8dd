"""What must hold at the end of every story. `history` and `copies` check more while it runs."""

import logging
from unittest.mock import patch

from shardkv import errors
from shardkv.control.shards.node_steps import label_on
from shardkv_node.replication.consistency_check import ABANDONED_S
from tests.simulation.world import scheduler

SNAPSHOT_KEEP_S = 60
CLEAN_UP_S = max(ABANDONED_S, SNAPSHOT_KEEP_S) + 5
"""An interrupted comparison keeps its tables for that long, and so does a snapshot whose client could not end it."""
APPLY_S = 5
"""For the followers of a ready cluster to apply what has committed."""
COMPARISONS_MAX = 3


class LogChecker(logging.Handler):
    """Adds the logs of all processes to the trace. An exception in one is a finding."""

    def emit(self, record):
        if scheduler.current() is None or not scheduler.current().dead:
            is_finding = record.exc_info and not getattr(record.exc_info[1], "is_planned", False)
            (scheduler.found if is_finding else scheduler.note)(self.format(record))


def at_the_end(cluster, clients):
    """Requires a cluster that is ready."""
    try:
        replicas_are_equal(cluster, is_ready=True)
        stores_are_equal(cluster)
        for keyspace in sorted(cluster.topology.keyspaces):
            clients.read_everything(keyspace), clients.write_everything(keyspace)
    except errors.ShardKVError as error:
        scheduler.found(f"The cluster says that it is ready, but a call fails: {error!r}")
    nothing_is_left(cluster)


def stored_moments(following, clients):
    """Requires a cluster that is ready."""
    try:
        following.drop_scratch()
        following.check(clients)
    except errors.ShardKVError as error:
        scheduler.found(f"A moment that is listed cannot be restored: {error!r}")


def replicas_are_equal(cluster, *, is_ready):
    """Ask `cluster verify`. On a ready cluster, it must compare each shard, though a change may make it try again."""
    for _ in range(COMPARISONS_MAX):
        comparisons = cluster.admin.verify()
        for comparison in (each for each in comparisons if each.state == "different"):
            scheduler.found(f"The replicas differ: {comparison}")
        if not is_ready or not (left_out := [each for each in comparisons if each.state not in ("equal", "different")]):
            return
        scheduler.run(1)
    scheduler.found(f"The cluster says that it is ready, but does not compare replicas: {left_out[0]}")


def stores_are_equal(cluster):
    """Compare the rows of the in-sync replicas without the product's help."""
    end = scheduler.peek() + APPLY_S
    while (different := _different_shards(cluster)) and scheduler.peek() < end:
        scheduler.run(0.25)
    if different:
        scheduler.found(f"The replicas differ in their stores: shards {different}.")


def _different_shards(cluster):
    shards = [each for each in cluster.topology.shards.values() if len(each.isr) > 1 and not each.dropped]
    return [shard.id for shard in shards if len({_rows_of(cluster, name, shard) for name in shard.isr}) > 1]


def _rows_of(cluster, name, shard):
    """Rows with a TTL are left out, since each replica removes the expired ones at its own time."""
    machine, rows, start = cluster.machines[name], [], b""
    if not machine.runs or machine.process is None:
        return None
    store = machine.process._store
    tablets = [number for number, label in store.tablets.labels.items() if label == label_on(name, shard)]
    with scheduler.stopped_clock(), patch.object(store.clock, "now_ms", lambda: 0):
        while tablets and start is not None:
            page = store.scan_page(tablets, start, None, bytes_max=1 << 30, with_expiries=True, with_versions=True)
            columns = page.keys, map(bytes, page.values), page.versions, page.expiries
            rows += [row for row in zip(*columns, strict=True) if not row[-1]]
            start = page.frontier
    return (*rows,)


def nothing_is_left(cluster):
    """Each node has the tablets of its shards, and no other tablet, table or received file. No change holds it up."""
    end = scheduler.peek() + CLEAN_UP_S
    while (left := list(_leftovers(cluster))) and scheduler.peek() < end:
        scheduler.run(0.5)
    if left:
        scheduler.found(f"Left on disk: {'; '.join(left)}.")


def _leftovers(cluster):
    for name in cluster.nodes:
        machine = cluster.machines[name]
        if not machine.runs or machine.process is None or cluster.is_removed(name):
            continue
        store = machine.process._store
        wanted = {label_on(name, shard) for shard in cluster.topology.shards.held_by(name)}
        used = {table.meta.file_name for tablet in store.catalog.tablets.values() for table in tablet.tables()}
        left = sorted(label.decode() for label in store.tablets.labels.values() if label not in wanted)
        left += sorted(path.name for path in machine.directory.glob("store/tables/*") if path.name not in used)
        left += sorted(str(path) for path in machine.directory.glob("incoming/*/*"))
        left += [f"a stop of transactions in shard {each}" for each in machine.process._transactions._shards._draining]
        left += [f"a pause of transactions in shard {each}" for each in machine.process._transactions._shards.paused]
        if left:
            yield f"{name} has {', '.join(left)}"
