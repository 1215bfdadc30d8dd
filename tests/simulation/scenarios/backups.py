"""Backups through restarts, the followers that they read (F10), and the holds of a `follow` that ends."""

import shutil
from itertools import count
from types import SimpleNamespace
from unittest.mock import patch

from shardkv import Client, errors
from shardkv.backup.background import BackgroundCall
from shardkv.backup.create import SNAPSHOTS_WITHOUT_PROGRESS_MAX
from shardkv.backup.following import retention_holds
from shardkv.backup.restoring.diff_restore import wait_usable
from shardkv_node.runtime.pacing import Pacing
from shardkv_node.watch import history_manager
from tests.simulation.story import Story, expect
from tests.simulation.workloads.operations import LOCATION, attempt
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, SPARE, Shape
from tests.simulation.world.scheduler import rng, run

ROWS, VALUE_BYTES = 120, 1000


def _filled(rows=ROWS, **shape):
    """Return a quiet story with a keyspace `bulk` of many small tables, and a client of that."""
    story = Story(Shape(engine={"table_bytes_max": 4000}, **shape))
    story.clients.stop()
    story.admin.create_keyspace("bulk", shards=3)
    db = Client(ROUTERS, keyspace="bulk", timeout=20)
    wait_usable(db, 5)
    db.put_many({b"row-%d" % number: rng.randbytes(VALUE_BYTES) for number in range(rows)})
    run(1)
    story.admin.compact()
    return story, db


def _restored(story, backup):
    story.admin.wait_ready(timeout=30)
    story.admin.restore_backup(LOCATION, backup.id, keyspace="bulk", as_name="copy", replicas=1)
    with Client(ROUTERS, keyspace="copy", timeout=20) as db:
        wait_usable(db, 5)
        rows = dict(db.scan())
    story.admin.drop_keyspace("copy")
    return rows


def _restart_one_by_one(story):
    for node in story.cluster.nodes:
        story.faults.strike("terminate", node, 1.5)
        run(2)
        story.admin.wait_ready(timeout=30)


def _outlasts_restarts(replicas):
    story, db = _filled(replicas=replicas)
    expected, reads, restarts = dict(db.scan()), count(1), []

    def restart(node):
        if next(reads) % 3 == 0 and len(restarts) <= SNAPSHOTS_WITHOUT_PROGRESS_MAX + 1:
            restarts.append(node)
            story.faults.strike("kill", node, 0.2)

    story.faults.ambush(["backup.table"], restart, once=False)
    try:
        backup = story.admin.create_backup(LOCATION)
    except errors.ShardKVError as error:
        scheduler.found(f"A backup that makes progress has failed after {len(restarts)} restarts: {error}")
        return story
    assert len(restarts) > SNAPSHOTS_WITHOUT_PROGRESS_MAX
    expect(_restored(story, backup) == expected, "The backup lacks a write.")
    return story


def backup_outlasts_restarts():
    return _outlasts_restarts(replicas=1)


def backup_outlasts_failovers():
    return _outlasts_restarts(replicas=3)


def backup_without_progress_ends():
    """One node dies whenever it is read."""
    story, _ = _filled(replicas=1)
    restarts = []

    def restart(node):
        if node == "node-2":
            restarts.append(node)
            story.faults.strike("kill", node, 0.2)

    story.faults.ambush(["backup.table"], restart, once=False)
    error = attempt(story.admin.create_backup, LOCATION)
    expect(
        error and len(restarts) <= 2 * SNAPSHOTS_WITHOUT_PROGRESS_MAX, f"It has ended with {error} after {restarts}."
    )
    return story


def unchanged_cluster_is_backed_up_after_a_rolling_restart():
    story, db = _filled()
    first = story.admin.create_backup(LOCATION)
    _restart_one_by_one(story)
    second = story.admin.create_backup(LOCATION)
    expect(second.copied_bytes < first.copied_bytes / 10, f"It has copied {second.copied_bytes} bytes again.")
    expect(_restored(story, second) == dict(db.scan()), "The backup lacks a write.")
    return story


def new_primary_has_in_memory_what_the_location_has_in_tables():
    """It lacks no table, but its dump would be a whole copy."""
    story, db = _filled(memtable_bytes=1 << 20, rows=0)
    db.put_many({b"{later}-%d" % number: rng.randbytes(VALUE_BYTES) for number in range(ROWS)})
    shard = story.cluster.topology.keyspaces["bulk"].shard_for(b"{later}")
    machine = story.cluster.machines[shard.node]
    machine.loop.call_soon(machine.process._replication._flush)
    run(1)
    story.admin.create_backup(LOCATION)
    successor = next(node for node in shard.isr if node != shard.node)
    story.admin.wait_job(story.admin.move_shard(shard.id, successor).id)
    backup = story.admin.create_backup(LOCATION)
    expect(backup.copied_bytes < ROWS * VALUE_BYTES / 10, f"It has copied {backup.copied_bytes} bytes again.")
    expect(_restored(story, backup) == dict(db.scan()), "The backup lacks a write.")
    return story


def follower_is_backed_up_under_writes():
    """A follower learns that a batch is committed only with the next message, which the barrier holds back."""
    story, db = _filled()
    story.admin.create_backup(LOCATION)
    shard = story.cluster.topology.keyspaces["bulk"].shard_for(b"counter")
    successor = next(node for node in shard.isr if node != shard.node)
    story.admin.wait_job(story.admin.move_shard(shard.id, successor).id)
    acknowledged, at_barrier = [0], []

    def write():
        while not at_barrier:
            acknowledged.append(db.incr(b"counter"))

    story.faults.ambush(["backup.resumed"], lambda node: at_barrier.append(acknowledged[-1]))
    writing = BackgroundCall(write)
    run(5, lambda: acknowledged[-1])
    backup = story.admin.create_backup(LOCATION)
    writing.result()
    assert at_barrier[0] and backup.copied_bytes < ROWS * VALUE_BYTES / 10
    expect(int(_restored(story, backup).get(b"counter", 0)) >= at_barrier[0], "The backup lacks a write.")
    return story


def follower_dies_while_it_is_backed_up():
    story, db = _filled()
    story.admin.create_backup(LOCATION)
    _restart_one_by_one(story)
    db.put_many({b"later-%d" % number: b"x" for number in range(20)})
    node, step = rng.choice(story.cluster.nodes), rng.choice(["backup.pinned", "backup.dump"])
    story.faults.ambush([step], lambda _: story.faults.strike(rng.choice(["kill", "pause"]), node, 1))
    backup = story.admin.create_backup(LOCATION)
    expect(_restored(story, backup) == dict(db.scan()), "The backup lacks a write.")
    return story


def _follow(story, seconds, location):
    """Return whether it has started over."""
    end, reports = scheduler.peek() + seconds, []
    stop = SimpleNamespace(is_set=lambda: scheduler.peek() >= end)
    story.admin.follow_backup(location, every=0.6, keyspaces=["bulk"], stop=stop, on_progress=reports.append)
    return any("Created backup" in each.notice for each in reports)


def _expect_no_history_stays(story, db, location):
    db.put_many({b"row-%d" % number: rng.randbytes(VALUE_BYTES) for number in range(30)})
    expect(not _follow(story, 2.5, location), "It has started over.")
    run(2)
    kept = sum(each.bytes for each in story.admin.history())
    expect(kept < 10 * VALUE_BYTES, f"Stored changes stay on the nodes: {kept} bytes.")


def follow_starts_over_in_a_location_that_was_moved():
    history_manager.FIRST_MINUTE_MS = history_manager.RETURN_MS = 0
    story, db = _filled()
    _follow(story, 1.5, SPARE / "here")
    moved = (SPARE / "here").rename(SPARE / "there")
    for path in moved.glob("backups/*/manifest"):
        path.unlink()
    assert _follow(story, 1.5, moved)
    _restart_one_by_one(story)  # the nodes forget what was only confirmed
    _expect_no_history_stays(story, db, moved)
    return story


def one_of_two_locations_is_given_up():
    history_manager.FIRST_MINUTE_MS = history_manager.RETURN_MS = 0
    story, db = _filled()
    old, new = SPARE / "old", SPARE / "new"
    _follow(story, 1.5, old)
    _follow(story, 1.5, new)
    db.put("while both are stopped", "x")
    story.admin.unfollow_backup(old)
    _expect_no_history_stays(story, db, new)
    return story


def original_of_a_copied_location_is_given_up():
    history_manager.FIRST_MINUTE_MS = history_manager.RETURN_MS = 0
    story, db = _filled()
    old, new, mirror = SPARE / "old", SPARE / "new", SPARE / "mirror"
    _follow(story, 1.5, old)
    shutil.copytree(old, new)
    for location in new, old:  # neither frees what the other needs
        db.put(f"before {location.name}", "x")
        expect(not _follow(story, 4, location), "It has started over.")
    story.admin.unfollow_backup(old)
    shutil.copytree(new, mirror)
    has_freed = story.admin.unfollow_backup(mirror)
    _expect_no_history_stays(story, db, new)
    expect(not has_freed, "`unfollow` of a copy claims to have freed its history.")
    return story


def follow_continues_a_series_whose_reader_has_no_tag():
    """As release 0.6.0 has stored it."""
    history_manager.FIRST_MINUTE_MS = history_manager.RETURN_MS = 0
    story, db = _filled()
    old, new = SPARE / "old", SPARE / "new"
    with patch.object(retention_holds, "TAG_BYTES", 0):
        _follow(story, 1.5, old)
    shutil.copytree(old, new)
    _expect_no_history_stays(story, db, new)
    story.admin.unfollow_backup(old)
    _expect_no_history_stays(story, db, new)
    return story


def restore_into_an_empty_cluster_has_only_a_chosen_limit():
    story = Story(Shape(shards=1))
    story.clients.stop()
    admin, default = story.admin, story.admin.settings().refill_bytes_s

    def limits_of_a_restore():
        def wait_for(pacing, size, real=Pacing.wait_for):
            limits.add(pacing._rate_bytes_s())
            return real(pacing, size)

        limits = set()
        run(2)  # the nodes report their sizes
        with patch.object(Pacing, "wait_for", wait_for):
            admin.restore_backup(SPARE / "alone", as_name="copy")
        admin.drop_keyspace("copy")
        return limits

    admin.create_keyspace("saved", shards=1)
    with Client(ROUTERS, keyspace="saved") as db:
        db.put(b"key", b"value")
    admin.create_backup(SPARE / "alone", keyspaces=["saved"])
    expect(limits_of_a_restore() == {default}, "A restore beside other data has no limit.")
    admin.drop_keyspace("saved")
    expect(limits_of_a_restore() == {0}, "A restore into an empty cluster has a limit.")
    admin.change_settings(refill_bytes_s=default)
    expect(limits_of_a_restore() == {default}, "A restore ignores the limit of the operator.")
    return story
