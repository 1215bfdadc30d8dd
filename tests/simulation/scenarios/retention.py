"""History and logs leave the disk once nobody needs them, and no sooner (W30, F9, S11, S13, S14, S16)."""

import asyncio
from types import SimpleNamespace

from shardkv import Client, errors
from shardkv.backup import list_periods
from shardkv.backup.background import BackgroundCall
from shardkv.backup.location.objects import Directory
from shardkv.backup.times import format_time
from shardkv.control.status import describe
from shardkv_node.replication import log_holds, retention
from shardkv_node.replication.core import shipping
from shardkv_node.replication.log.segments import SEGMENT_BYTES
from shardkv_node.runtime.pacing import Pacing
from shardkv_node.watch import history_manager
from tests.simulation.story import FOREVER_S, Story, expect
from tests.simulation.workloads.following import FOLLOWED
from tests.simulation.workloads.watchers import Watched
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, SPARE, Shape
from tests.simulation.world.scheduler import rng, run

KEYS = [b"%c-key" % letter for letter in b"0258cfhkmprtwz"]
VALUE_BYTES = 2000
ROUND_BYTES = len(KEYS) * VALUE_BYTES
DAY_S = 86_400
"""The `keep` of `follow`."""


def _story(**shape):
    history_manager.FIRST_MINUTE_MS = history_manager.RETURN_MS = 0
    if "segment_bytes" in shape:
        # A new segment repeats the batches that a follower has deferred. So those must shrink with the segments.
        shipping.JOINED_BYTES_MAX = shipping.JOINED_BYTES_MAX * shape["segment_bytes"] // SEGMENT_BYTES
    story = Story(Shape(**shape))
    story.check_watchers()
    story.clients.stop()
    return story, Client(ROUTERS, timeout=10, direct=False)


def _write(db, rounds=1):
    for _ in range(rounds):
        db.put_many({key: rng.randbytes(VALUE_BYTES) for key in KEYS})


def _nodes(story):
    return [each.process for each in story.cluster.machines.values() if each.runs and each.process]


def _history_bytes(story):
    return max(node._watches.status()["history_bytes"] for node in _nodes(story))


def _follow(story, seconds, location=FOLLOWED):
    end, reports = scheduler.peek() + seconds, []
    stop = SimpleNamespace(is_set=lambda: scheduler.peek() >= end)
    story.admin.follow_backup(location, every=0.6, stop=stop, on_progress=reports.append)
    expect(not any("Starting over" in each.warning for each in reports), "It has started over.")


def _expect_latest_is_restored(story, db, location=FOLLOWED):
    at = format_time(max(each.to_ms for each in list_periods(location)))
    story.admin.restore_backup(location, at=at, keyspace="default", as_name="copy", replace=True, replicas=1)
    with Client(ROUTERS, keyspace="copy", timeout=10) as copy:
        expect(copy.get_many(KEYS) == db.get_many(KEYS), "A moment lacks a write.")
    story.admin.drop_keyspace("copy")


def follow_frees_what_it_has_stored():
    """A watch with the same `keep` still has all of its own changes."""
    story, db = _story(shards=2)
    _follow(story, 0.1)
    watched = Watched(story, b"c", b"d", keep=DAY_S)
    watched.suspend()
    _write(db, 3)
    _follow(story, 1.5), run(2)
    expect(_history_bytes(story) < ROUND_BYTES / 2, f"Stored changes stay on the nodes: {_history_bytes(story)} bytes.")
    expect(watched.read() == [("put", b"c-key")] * 3, "A watcher got a gap.")
    _expect_latest_is_restored(story, db)
    return story


def shards_change_while_follow_is_stopped():
    story, db = _story(shards=2)
    if rng.random() < 0.5:  # then the changes are thinned, not trimmed
        Watched(story, b"c", b"d").suspend()
    _follow(story, 1.5)
    _write(db)
    story.faults.kill(story.replicas_of_first_shard()[0], 1), run(3)
    story.admin.wait_ready(timeout=20)
    _write(db)
    story.admin.wait_job(story.admin.merge_shards(*(shard.id for shard in story.admin.shards("default"))).id)
    _write(db)
    story.admin.wait_job(story.admin.split_shard(story.admin.shards("default")[0].id).id)
    _write(db), run(3)
    _follow(story, 1.5), run(2)
    expect(_history_bytes(story) < ROUND_BYTES, f"Stored changes stay on the nodes: {_history_bytes(story)} bytes.")
    _expect_latest_is_restored(story, db)
    return story


def second_follow_is_stopped():
    """The first one confirms all changes, beside a watch for which they are thinned."""
    story, db = _story(nodes=1, replicas=1, shards=1)
    second = SPARE / "second"
    Watched(story, b"c", b"d").suspend()
    _follow(story, 0.1), _follow(story, 1.5, second)
    _write(db)
    _follow(story, 1.5), run(2)
    _follow(story, 1.5, second)
    _expect_latest_is_restored(story, db, second)
    return story


def follow_is_stopped_as_it_starts():
    story, db = _story(nodes=1, replicas=1, shards=1)
    _follow(story, 1.5)
    _write(db)
    _follow(story, 0)
    _expect_latest_is_restored(story, db)
    return story


def follow_is_killed_with_changes_that_it_has_not_stored():
    """It has read those of `default`, and has stored moments of another keyspace since."""
    story, db = _story(nodes=1, replicas=1, shards=1)
    story.admin.create_keyspace("other", shards=1)
    _follow(story, 1.5)
    series, write = story.cluster.topology.keyspace_documents["default"].first_id, Directory.write

    def failing(objects, name, chunks):
        if name.startswith("changes/") and f".{series}/" in name:
            raise errors.StorageError("The location is full.")
        return write(objects, name, chunks)

    job = BackgroundCall(lambda: _follow(story, 4))
    run(1)
    Directory.write = failing
    _write(db)
    job.result(), run(2)
    Directory.write = write
    _follow(story, 0.1)
    _expect_latest_is_restored(story, db)
    return story


def _log_bytes(story):
    return max(node._replication.storage.segments.size for node in _nodes(story))


def _expect_shortest_log(story):
    """Count segments, since each repeats the groups that were pending at its start."""
    count = max(len(node._replication.storage.segments.closed) for node in _nodes(story))
    expect(count <= 1, f"The log is kept for nobody: {count} closed segments.")


def log_is_kept_only_for_a_replica_that_is_behind():
    story, db = _story(shards=1, segment_bytes=ROUND_BYTES // 2)
    _write(db, 12), run(2)
    _expect_shortest_log(story)
    _, second, absent = story.replicas_of_first_shard()
    story.faults.kill(absent, 4)
    _write(db, 12), run(2)
    story.admin.wait_job(story.admin.move_shard(story.admin.shards("default")[0].id, second).id)
    run(3), story.admin.wait_ready(timeout=20)
    expect(
        not story.cluster.machines[absent].process._replication.status()["snapshots"], "A restart needs a full copy."
    )
    run(2)
    _expect_shortest_log(story)
    return story


def absent_replica_misses_more_than_a_full_copy():
    retention.COPY_BYTES_MIN = ROUND_BYTES
    story, db = _story(shards=1, segment_bytes=ROUND_BYTES // 2)
    story.faults.kill(story.replicas_of_first_shard()[2], 8), run(2)
    _write(db, 20), run(3)
    expect(_log_bytes(story) < 10 * ROUND_BYTES, f"The log costs more than a full copy: {_log_bytes(story)} bytes.")
    return story


def _absence(**shape):
    """Return a story in which a replica has missed several times as much as a short log holds, and that replica."""
    story, db = _story(shards=1, segment_bytes=ROUND_BYTES // 2, short_log_bytes=2 * ROUND_BYTES, **shape)
    _write(db), run(1)
    absent = story.replicas_of_first_shard()[2]
    story.faults.kill(absent, FOREVER_S), run(2)
    _write(db, 12), run(2)
    return story, absent


def _snapshots_on_return(story, name):
    story.faults.heal(), run(2)
    story.admin.wait_ready(timeout=20)
    return story.cluster.machines[name].process._replication.status()["snapshots"]


def log_grows_for_an_absent_replica():
    story, absent = _absence()
    for node in _nodes(story):
        node._replication.storage.segments._now_s += 7 * DAY_S
    run(2)
    expect(not _snapshots_on_return(story, absent), "A restart needs a full copy.")
    return story


def _absence_from_a_quiet_shard(**shape):
    """A quiet and a busy shard have one primary, so their writes share groups."""
    retention.COPY_BYTES_MIN = ROUND_BYTES
    story, db = _story(nodes=4, shards=2, partition="range", split_at=(b"-",), segment_bytes=ROUND_BYTES // 2, **shape)
    admin = story.admin
    admin.change_settings(auto_spread=False)
    quiet, busy = story.cluster.topology.keyspaces["default"].shards
    if busy.node != quiet.node:
        admin.wait_job(admin.move_shard(busy.id, quiet.node).id)
    absent, holders = story.replicas_of_first_shard()[2], story.cluster.topology.shards[busy.id].holders
    if absent in holders:
        (free,) = {*story.cluster.nodes} - {*holders}
        admin.wait_job(admin.move_shard(busy.id, free, source=absent).id)
    story.faults.kill(absent, FOREVER_S), run(2)
    for _ in range(6):
        db.put_many({b"+quiet": b"1"} | {key: rng.randbytes(VALUE_BYTES) for key in KEYS})
    return story, db, absent


def log_that_has_lost_a_missed_write_is_freed():
    story, db, _ = _absence_from_a_quiet_shard(node={"replication_log_bytes": 12 * ROUND_BYTES})
    run(2), _write(db, 20), run(4)
    _expect_shortest_log(story)
    return story


def writes_to_other_shards_cost_an_absent_replica_nothing():
    """The nodes with the log may restart in between."""
    story, db, absent = _absence_from_a_quiet_shard()
    for name in story.replicas_of_first_shard() if rng.random() < 0.5 else ():
        story.faults.kill(name, 0.1), run(3)
    _write(db, 12), run(2)
    db.put(b"+quiet", b"2")
    expect(not _snapshots_on_return(story, absent), "A restart needs a full copy.")
    run(2)
    _expect_shortest_log(story)
    return story


def log_stays_within_a_limit_that_is_set():
    """The limit has room for several segments, each with the groups that it repeats."""
    limit = 10 * ROUND_BYTES
    story, absent = _absence(node={"replication_log_bytes": limit})
    expect(_log_bytes(story) <= limit, f"The log exceeds its limit: {_log_bytes(story)} bytes.")
    expect(_snapshots_on_return(story, absent), "The replica needs no full copy.")
    return story


def limit_below_two_segments_leaves_only_the_newest():
    """A node needs that one for its own recovery, even if it is larger than the limit."""
    story, absent = _absence(node={"replication_log_bytes": 2 * ROUND_BYTES})
    count = max(len(node._replication.storage.segments.closed) for node in _nodes(story))
    expect(not count, f"The log exceeds its limit: {count} closed segments.")
    expect(_snapshots_on_return(story, absent), "The replica needs no full copy.")
    return story


def long_log_gives_way_to_other_files():
    """A node also loses its power between two of the deletions."""
    story, absent = _absence()
    expect(_log_bytes(story) > 10 * ROUND_BYTES, "The log does not grow.")
    story.faults.ambush(["log.trimmed"], lambda name: story.faults.power_loss(name, 0.5))
    disks = [story.cluster.machines[name].disk for name in story.cluster.nodes]
    for disk in disks:
        disk.room = disk.size_bytes // 6
    run(5)
    expect(_log_bytes(story) < 6 * ROUND_BYTES, f"The log takes {_log_bytes(story)} bytes of a short disk.")
    for disk in disks:
        disk.room = None
    expect(_snapshots_on_return(story, absent), "The replica needs no full copy.")
    return story


def _slow_move(**node):
    """Return a story in which a small shard moves slowly, beside a far larger one, and the job."""
    retention.COPY_BYTES_MIN = log_holds.COPY_BYTES_MIN = ROUND_BYTES
    story, db = _story(nodes=4, shards=1, segment_bytes=ROUND_BYTES // 2, node=node)
    story.admin.create_keyspace("large", shards=1)
    [shard], [large] = story.admin.shards("default"), story.admin.shards("large")
    if shard.node not in [each.node for each in large.replicas]:
        story.admin.wait_job(story.admin.move_shard(large.id, shard.node).id)
    with Client(ROUTERS, keyspace="large", timeout=10) as other:
        for part in range(30):
            other.put_many({b"%d" % part + key: rng.randbytes(VALUE_BYTES) for key in KEYS})
    _write(db), story.admin.compact(), run(2)
    target = next(name for name in story.cluster.nodes if name not in [each.node for each in shard.replicas])
    job = story.admin.move_shard(shard.id, target, rate_bytes_s=ROUND_BYTES // 12)
    story.wait(lambda: any(node._replication.status()["copying"] for node in _nodes(story)), seconds=5)
    return story, db, job, target


def _fill_log(story, db):
    """Overwrite the rows, so that the log grows and a copy does not."""
    _write(db, 20), story.admin.compact(), run(2)


def paused_move_lets_go_of_the_log():
    describe.NOTED_BYTES_MIN = 1
    story, db, job, target = _slow_move(replication_log_bytes=1 << 40)
    story.admin.pause_job(job.id), run(1)
    before = story.admin.job(job.id)
    db.put("one more row", rng.randbytes(VALUE_BYTES)), run(2)
    after = story.admin.job(job.id)
    expect(after.bytes_total == before.bytes_total, f"A paused move changes with its shard: {before}, then {after}.")
    _fill_log(story, db)
    expect(_log_bytes(story) < 8 * ROUND_BYTES, f"A paused move keeps {_log_bytes(story)} bytes of log.")
    notes = " ".join(story.admin.status().notes)
    expect(f"the paused move to {target} in job {job.id}" in notes, f"The status does not name the move: {notes}")
    story.admin.set_job_rate(job.id, 0), story.admin.resume_job(job.id)
    expect(story.admin.wait_job(job.id, timeout=30).state == "done", "The move does not end.")
    return story


def slow_move_keeps_the_log():
    story, db, job, target = _slow_move()
    _fill_log(story, db)
    expect(_log_bytes(story) > 20 * ROUND_BYTES, "A copy that advanced has lost its log.")
    story.admin.set_job_rate(job.id, 0)
    story.admin.wait_job(job.id, timeout=30)
    copies = story.cluster.machines[target].process._replication.status()["snapshots"]
    expect(copies == 1, f"A copy that advanced was made {copies} times.")
    return story


def stalled_copy_lets_go_of_the_log():
    """A wiped node starts to fetch its shard, and then makes no more requests."""
    retention.COPY_BYTES_MIN = log_holds.COPY_BYTES_MIN = ROUND_BYTES
    log_holds.STALLED_AFTER_S = 0
    story, db = _story(shards=1, segment_bytes=ROUND_BYTES // 2)
    _write(db), story.admin.compact()
    story.admin.change_settings(stuck_ms=5000)
    is_stuck, wait_for = True, Pacing.wait_for

    async def stuck(pacing, size):
        while is_stuck:
            await asyncio.sleep(0.2)
        await wait_for(pacing, size)

    Pacing.wait_for = stuck
    story.faults.lose_disk(story.replicas_of_first_shard()[2], 0.1)
    story.wait(lambda: any(node._replication.status()["copying"] for node in _nodes(story)), seconds=20)
    # The other two keep the log of an absence's first second, since they have not counted it as missed.
    story.wait(lambda: sum(node._replication.storage.counts_bytes for node in _nodes(story)) == 2)
    _write(db, 20), run(6)
    story.admin.compact(), run(3)
    expect(_log_bytes(story) < 8 * ROUND_BYTES, f"A stalled copy keeps {_log_bytes(story)} bytes of log.")
    is_stuck = False
    story.admin.wait_ready(timeout=30)
    return story
