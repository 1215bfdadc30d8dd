"""`backup follow` leaves no gap during its backups, bursts, drops and changes of users (F12 to F16)."""

import time
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import patch

from shardkv import Client
from shardkv.backup import list_backups, list_periods, prune_backups, verify_backups
from shardkv.backup.background import BackgroundCall
from shardkv.backup.following import series_writer
from shardkv.backup.location.objects import Directory
from shardkv.backup.restoring.diff_restore import wait_usable
from shardkv.backup.times import format_time
from shardkv.client.core import watch, watch_groups
from tests.simulation.story import Story, expect
from tests.simulation.workloads.following import CHECKED, FOLLOWED
from tests.simulation.world import network
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.location import Location
from tests.simulation.world.scheduler import rng, run

KEYS = [b"%c-%d" % (letter, number) for letter in b"5gpx" for number in range(8)]


class _Follow:
    """A `follow` that runs beside the story."""

    def __init__(self, story, every=0.4, **options):
        self.reports, self._is_stopped = [], False
        options |= {"every": every, "stop": self, "on_progress": self.reports.append}
        self._job = BackgroundCall(lambda: story.admin.follow_backup(FOLLOWED, **options))

    def is_set(self):
        return self._is_stopped

    def moment(self, problem="It stores no moment.", within_s=8):
        """Return the time of a moment whose barrier has started after this call."""
        after_ms = 1000 * time.time() + 100
        expect(run(within_s, lambda: any(each.stored_ms > after_ms for each in self.reports[-3:])), problem)
        return max(each.stored_ms for each in self.reports)

    def stop(self, restarts=0):
        self._is_stopped = True
        self._job.result()
        warnings = [each.warning for each in self.reports if "Starting over" in each.warning]
        expect(len(warnings) == restarts, f"It has started over {len(warnings)} times: {warnings}")


def _story(settings=None, **shape):
    story = Story(Shape(**{"nodes": 1, "replicas": 1} | shape), **settings or {})
    story.clients.stop()
    return story, Client(ROUTERS, timeout=20)


def _expect_rows(story, ms, rows, problem, keyspace="default"):
    restored = story.admin.restore_backup(FOLLOWED, at=format_time(ms), keyspace=keyspace, as_name=CHECKED, replicas=1)
    with Client(ROUTERS, keyspace=CHECKED) as db:
        wait_usable(db, 5)
        found = dict(db.scan())
    expect(found == rows, f"{problem} These differ: {sorted(dict(found.items() ^ rows.items()))}")
    story.admin.drop_keyspace(CHECKED)
    return restored


@contextmanager
def _held_backups():
    """No backup ends within the block, except for as many as its `allowed` says."""
    gate = SimpleNamespace(allowed=0)

    def write(directory, name, chunks, real=Directory.write):
        if name.endswith("/manifest"):
            while not gate.allowed:
                time.sleep(0.1)
            gate.allowed -= 1
        real(directory, name, chunks)

    with patch.object(Directory, "write", write):
        yield gate
    gate.allowed = 1


def _write(db, count=12):
    db.put_many({key: rng.randbytes(4) for key in rng.sample(KEYS, count)})


def history_would_overflow_during_the_first_backup():
    story, db = _story(node={"history_bytes": 100_000})
    with _held_backups():
        follow = _Follow(story)
        for key in KEYS:
            db.put(key, rng.randbytes(8000))
            run(0.3)
    ms = follow.moment()
    follow.stop()
    _expect_rows(story, ms, dict(db.scan()), "A moment lacks a write.")
    return story


def keyspace_is_created_during_a_nightly_backup():
    story, _ = _story()
    Location("")  # locks now exclude each other
    follow = _Follow(story)
    follow.moment()
    follow.stop()
    with _held_backups(), Client(ROUTERS, keyspace="new") as db:
        nightly = BackgroundCall(lambda: story.admin.create_backup(FOLLOWED))
        run(1)
        story.admin.create_keyspace("new", shards=2, partition=rng.choice(["hash", "range"]))
        wait_usable(db, 5)
        for _ in range(2):  # the second run continues the series
            _write(db)
            story.admin.wait_job(story.admin.drop_range("new", prefix=b"g").id)
            follow = _Follow(story)
            ms = follow.moment("A new keyspace waits for the data of others.")
            follow.stop()
            _expect_rows(story, ms, dict(db.scan()), "A moment lacks a write.", "new")
        rows = dict(db.scan())
    nightly.result()
    prune_backups(FOLLOWED, keep=1)
    follow = _Follow(story)
    follow.moment()
    follow.stop()
    first_ms = min(each.from_ms for each in list_periods(FOLLOWED) if "new" in each.keyspaces)
    _expect_rows(story, first_ms, rows, "A prune has cost a write.", "new")
    expect("new" in list_backups(FOLLOWED)[-1].keyspaces, "A new keyspace gets no backup.")
    expect(verify_backups(FOLLOWED).ok, "The location is damaged.")
    return story


def restored_keyspace_waits_only_for_its_own_backup():
    story, db = _story()
    admin, follow = story.admin, _Follow(story)
    follow.moment()
    with _held_backups() as gate:
        admin.restore_backup(FOLLOWED, keyspace="default", as_name="copy")
        run(3)
        expect(admin.status().followed.unprotected == ["copy"], "The status hides an unprotected keyspace.")
        expect(max(each.to_ms for each in list_periods(FOLLOWED)) > 1000 * (time.time() - 2), "Others have a gap.")
        gate.allowed = 1
        follow.moment()
        expect(list_backups(FOLLOWED)[1].keyspaces == ["copy"], "A new keyspace waits for the data of others.")
        run(0.5)
        expect(not admin.status().followed.unprotected, "The status names a protected keyspace.")
        planned = admin.restore_backup(FOLLOWED, dry_run=True)
        expect(db.keyspace in [each.name for each in planned.keyspaces], "A plain restore takes an interim backup.")
    follow.stop()
    expect(not list_backups(FOLLOWED)[-1].omitted, "The newest backup is not whole.")
    return story


@network.without_slow_messages()
def writers_are_faster_than_follow():
    """For each object that it stores, they write more than another."""
    story, db = _story()
    follow = _Follow(story)
    follow.moment()
    written = []

    def burst():
        for _ in range(8):
            db.put(key := b"burst-%04d" % len(written), bytes(500))
            written.append((key, 1000 * time.time()))

    def write(directory, name, chunks, real=Directory.write):
        real(directory, name, chunks)
        if name.startswith("changes/"):
            burst()

    with (
        patch.object(series_writer, "OBJECT_BYTES", 1000),
        patch.object(watch, "ANSWER_BYTES", 1000),
        patch.object(Directory, "write", write),
    ):
        db.put(b"burst", b"")
        follow.moment()
        ms = follow.moment("It stores no moment during a burst.")
    follow.stop()
    rows = {key: value for key, value in db.scan() if dict(written).get(key, 0) < ms}
    _expect_rows(story, ms, rows, "A moment lacks a write.")
    return story


def moments_lie_between_drops():
    """Tables, dumps and changes all have dropped keys, and the shards are no longer those of the backup."""
    replicas = rng.choice([1, 3])
    story, db = _story(nodes=replicas, replicas=replicas, partition=rng.choice(["hash", "range"]))
    admin, states = story.admin, {}
    _write(db, len(KEYS))
    admin.compact()
    _write(db, 24)
    follow = _Follow(story)
    follow.moment()
    admin.wait_job(admin.split_shard(admin.shards("default")[0].id).id)
    for prefixes in [b"g-"], [b"p-", b"x-{tag}", b"x-3"], [b"g-"]:
        _write(db)
        states[follow.moment()] = dict(db.scan())
        for job in [admin.drop_range("default", prefix=prefix) for prefix in prefixes]:
            admin.wait_job(job.id)
        _write(db, 4)
        states[follow.moment()] = dict(db.scan())
    follow.stop()
    for ms, rows in states.items():
        _expect_rows(story, ms, rows, "A moment is wrong about a drop.")
    return story


def drop_is_the_only_change_after_a_backup():
    """All later restore points have the versions of that backup."""
    story, db = _story()
    _write(db, len(KEYS))
    story.operations.following.run(0.1)
    story.admin.wait_job(story.admin.drop_range("default", prefix=b"g-").id)
    for _ in range(2):
        story.operations.following.run(0.1)
    ms = max(story.operations.following.moments)
    _expect_rows(story, ms, dict(db.scan()), "A moment is wrong about a drop.")
    return story


def follow_meets_a_drop_that_stops_halfway():
    story, db = _story({"changes_per_node": 1}, shards=5, sync_s=0.02)
    admin = story.admin
    for end, restarts in (admin.resume_job, 0), (admin.cancel_job, 1):
        _write(db, len(KEYS))
        follow = _Follow(story)
        follow.moment()
        job = admin.drop_range("default", b"g-", b"g.")
        story.wait(lambda job=job: any(each.last_drop == job.id for each in story.cluster.topology.shards.values()))
        admin.pause_job(job.id)
        run(1)
        _write(db)
        ms = follow.moment()
        follow.stop()
        restored = _expect_rows(story, ms, dict(db.scan()), "A moment is wrong about a drop.")
        expect(any("was dropping" in each.text for each in restored.remedies), "A restore hides half a drop.")
        admin.create_backup(FOLLOWED)
        end(job.id)
        admin.wait_job(job.id)
        follow = _Follow(story)
        ms = follow.moment()
        follow.stop(restarts)
        _expect_rows(story, ms, dict(db.scan()), "A moment is wrong about a drop.")
    return story


def users_change_after_the_backup():
    story, db = _story()
    admin = story.admin
    admin.add_user("old")
    follow = _Follow(story)
    follow.moment()
    admin.remove_user("old")
    admin.add_user("new")
    admin.change_settings(jobs_kept=77)
    admin.set_size("default", 1 << 30)
    follow.moment()
    _write(db)
    follow.stop()
    admin.remove_user("new")
    admin.change_settings(jobs_kept=88)
    restored = admin.restore_backup(
        FOLLOWED, at="latest", keyspace="default", as_name="copy", users=True, settings=True
    )
    expect((restored.users, admin.settings().jobs_kept) == (["new"], 77), "A moment has old users or settings.")
    expect(any(f"--max-size {1 << 30}" in each.text for each in restored.remedies), "A moment has an old size.")
    return story


def moment_of_many_shards():
    story, _ = _story(shards=24)
    follow = _Follow(story, every=1)
    follow.moment()
    with patch.object(watch_groups, "outside", wraps=watch_groups.outside) as compare:
        follow.moment()
    expect(compare.call_count <= 4 * 24, f"A moment compares its shards {compare.call_count} times.")
    follow.stop()
    return story


def waiting_follow_takes_over():
    story, db = _story()
    Location("")  # locks now exclude each other
    first = _Follow(story, wait_for_lock=True)
    first.moment()
    second, third = _Follow(story, wait_for_lock=True), _Follow(story, wait_for_lock=True)
    run(3)
    third.stop()
    expect(not any(each.stored_ms for each in second.reports + third.reports), "Two store moments at once.")
    first.stop()
    _write(db)
    ms = second.moment("It does not take over.")
    second.stop()
    expect(len(list_periods(FOLLOWED)) == len(list_backups(FOLLOWED)) == 1, "The takeover has left a gap.")
    _expect_rows(story, ms, dict(db.scan()), "A moment lacks a write.")
    return story
