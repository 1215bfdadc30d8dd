"""Drops of ranges, beside everything else that depends on the rows of a shard."""

from unittest.mock import patch

from shardkv import Client, errors
from shardkv.backup import list_backups
from shardkv.backup.background import BackgroundCall
from shardkv.backup.following.follow import DROP_STUCK_S
from tests.simulation.stage import Stage, put
from tests.simulation.story import FOREVER_S, Story, expect
from tests.simulation.workloads.following import FOLLOWED
from tests.simulation.workloads.operations import attempt
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, SPARE, Shape
from tests.simulation.world.scheduler import rng, run


def _stage():
    return Stage(rng.choice([1, 3]), partition=rng.choice(["hash", "range"]))


def _finish(s, job):
    job = s.admin.wait_job(job.id, timeout=40)
    expect(job.state == "done", f"The drop has ended as {job}.")


def _drop(s, prefix, **options):
    _finish(s, s.admin.drop_range("default", prefix=prefix, **options))


def _paused_drop(s, prefix):
    """Return a job that has dropped nothing yet."""
    s.faults.pause(s.node_of(prefix), 0.5)
    job = s.admin.drop_range("default", prefix=prefix)
    s.admin.pause_job(job.id)
    return job


def _events(db, prefix, cursor):
    try:
        with db.watch(prefix=prefix, cursor=cursor) as watch:
            return [event.key for _ in range(3) for event in watch.poll(0.3)]
    except errors.CursorExpired:
        return "expired"


def drop_beside_watches_snapshots_and_retries():
    s, session = _stage(), rng.randbytes(16)
    gone, kept = s.b + b"gone", s.b + b"kept"
    with Client(ROUTERS, timeout=20) as db:
        cursors = {}
        for prefix in (gone, kept):
            with db.watch(prefix=prefix) as watch:
                cursors[prefix] = watch.cursor
        assert s.db.commit({gone: put(b"1"), kept: put(b"1")}, session=session).succeeds
        db.put(gone + b"-ttl", b"1", ttl=3)
        with db.snapshot() as snapshot:
            _drop(s, gone)
            expect(snapshot.get(gone) == b"1", "A snapshot has lost a row.")
        with db.watch(prefix=gone) as watch:
            later = watch.cursor
        assert s.db.commit({gone: put(b"1"), kept: put(b"1")}, session=session, again=True).succeeds
        s.expect_values({gone: None, kept: b"1"}, "A retry has brought a row back")
        run(3.5)
        expect(_events(db, gone, later) == [], "A dropped key has expired.")
        expect(_events(db, gone, cursors[gone]) == "expired", "A cursor has passed the drop.")
        expect(_events(db, kept, cursors[kept]) == [kept], "A watch of other keys has suffered.")
    return s.end()


def drop_meets_a_prepared_participant():
    s = _stage()
    s.commit_without_finish(1.2, {s.a + b"1": put(b"1"), s.b + b"gone": put(b"1"), s.b + b"kept": put(b"1")})
    _drop(s, s.b + b"gone")
    run(2)
    s.expect_values({s.a + b"1": b"1", s.b + b"gone": None, s.b + b"kept": b"1"})
    return s.end()


def drop_between_the_reads_of_a_transaction():
    """A drop takes no version and leaves no delete, so only the new shard tells a client that its marks are old."""
    s = _stage()
    gone, other = s.b + b"g", s.c + b"other"
    reads = [lambda tx, key: int(tx.get(key) is not None), lambda tx, key: tx.count(prefix=key)]

    def read_twice(tx, first, second, runs):
        runs.append(first(tx, gone + b"1"))
        if len(runs) == 1:
            _drop(s, gone)
        expect(second(tx, gone + b"2") == runs[-1], "A transaction has seen half of a drop.")

    def copy(tx, read, runs):
        runs.append(read(tx, gone + b"1"))
        if len(runs) == 1:
            _drop(s, gone)
        tx.put(other, b"%d" % runs[-1])

    with Client(ROUTERS, timeout=20) as db:

        def fill():
            db.put_many({gone + b"1": b"1", gone + b"2": b"1"})
            db.transact(lambda tx: tx.get(gone + b"1"))  # now the client has a mark above both keys

        for first in reads:
            for second in reads:
                fill()
                db.transact(read_twice, first, second, [])
            fill()
            db.transact(copy, first, [])
            expect(db.get(other) == b"0", "A transaction has committed what it read before a drop.")
    return s.end()


def first_drop_of_a_cluster():
    s = _stage()
    node = s.cluster.machines[s.node_of(s.b)].process
    everything = {"keyspace": "default", "start": b"", "stop": None}
    expect(attempt(s.admin._change_job, "drop_range", everything, None), "A drop without a bound is accepted.")
    with Client(ROUTERS, timeout=20) as db:
        db.put_many({s.b + b"gone%d" % number: rng.randbytes(200) for number in range(100)})
        s.admin.compact()
        run(1)
        db.put_many({s.b + b"gone": b"1", s.b + b"kept": b"1"})
    _drop(s, s.b + b"gone")
    s.expect_values({s.b + b"gone": None, s.b + b"gone1": None, s.b + b"kept": b"1"}, "The drop has left other rows")
    tablet = node._store.tablets.find(node._ownership.period_at(s.route_of(s.b)).tablet)
    is_freed = run(1.5, lambda: not any(table.meta.clipped for table in tablet.tables()))
    expect(is_freed, "A drop within a file frees no space.")
    return s.end()


_with_early_drops = patch("shardkv_node.reads.long_calls.DROP_STEPS", 1)


def _fill_cache(s):
    """Return a prefix with more keys than one step deletes."""
    with Client(ROUTERS, timeout=20) as db:
        db.put_many({s.b + b"cache%d" % number: b"1" for number in range(1200)})
    return s.b + b"cache"


def _start_slow_clear(s, db, prefix, seconds):
    """Return a truncation that has deleted its first keys, and waits for the frozen metadata processes."""
    for name in s.cluster.metas:
        s.faults.pause(name, seconds)
    clearing = BackgroundCall(lambda: db._clear(prefix, None))
    run(0.3)
    return clearing


@_with_early_drops
def clear_drops_whole_files():
    s = _stage()
    prefix, before = _fill_cache(s), s.shard_of(s.b).id
    s.db.put(s.b + b"kept", b"1")
    with Client(ROUTERS, timeout=20) as db:
        db._clear(prefix, None)
        db.put(prefix, b"later")
        run(3)
        expect(
            [*db.scan(prefix=prefix)] == [(prefix, b"later")] and db.get(s.b + b"kept"),
            "A truncation has other effects.",
        )
    expect(s.shard_of(s.b).id != before, "A truncation has deleted key by key.")
    return s.end()


@_with_early_drops
def node_fails_during_a_clear():
    s = _stage()
    prefix, fault = _fill_cache(s), rng.choice(["kill", "power_loss", "pause", "cut_from_meta", "cut_from_routers"])
    if rng.random() < 0.5:  # only then are the rows in memory flushed
        s.db.put(s.b + b"kept", b"1")
    step = rng.choice(["owner.last_rows", "owner.staged", "owner.fenced", "owner.commit", "owner.adopt"])
    s.faults.ambush([step], lambda name: scheduler.after(0, s.faults.strike, fault, name, rng.choice([1, 6])))
    with Client(ROUTERS, timeout=20) as db:
        kept = db.get(s.b + b"kept")
        while attempt(db._clear, prefix, 4):
            run(1)
        while attempt(db.put, prefix, b"later"):
            run(1)
        run(10)
        expect(
            [*db.scan(prefix=prefix)] == [(prefix, b"later")], "A truncation has left rows, or dropped a later write."
        )
        expect(db.get(s.b + b"kept") == kept, "A truncation has dropped other rows.")
    return s.end()


@_with_early_drops
def truncation_begins_after_its_reply():
    s = _stage()
    prefix = _fill_cache(s)
    with Client(ROUTERS, timeout=20) as db:
        _start_slow_clear(s, db, prefix, 1.6).result()
        db.put(prefix, b"later")
        run(4)
        expect([*db.scan(prefix=prefix)] == [(prefix, b"later")], "A truncation has dropped a later write.")
    return s.end()


@_with_early_drops
def truncation_is_overtaken_by_its_repeat():
    s = _stage()
    prefix = _fill_cache(s)
    with Client(ROUTERS, timeout=20) as first, Client(ROUTERS, timeout=20) as db:
        clearing = _start_slow_clear(s, first, prefix, 0.8)
        db._clear(prefix, None)
        db.put(prefix, b"later")
        clearing.result()
        run(2)
        expect([*db.scan(prefix=prefix)] == [(prefix, b"later")], "A truncation has dropped a later write.")
    return s.end()


@_with_early_drops
def watch_starts_during_a_truncation():
    s = _stage()
    prefix = _fill_cache(s)
    with Client(ROUTERS, timeout=20) as first, Client(ROUTERS, timeout=20) as db:
        clearing = _start_slow_clear(s, first, prefix, 0.8)
        with db.watch(prefix=prefix) as watch:
            cursor, left = watch.cursor, [*db.scan(prefix=prefix, keys_only=True)]
        clearing.result()
        expect(_events(db, prefix, cursor) == left, "A truncation has ended a watch.")
    return s.end()


def drops_take_turns():
    s = Stage(1)
    early, late = s.b + b"early", s.c + b"late"
    for key in early, late:
        s.db.put(key, b"1")
    first = _paused_drop(s, early)
    second = s.admin.drop_range("default", prefix=late, token="only-once")
    run(2)
    s.expect_values({late: b"1"}, "A drop has overtaken an earlier one")
    expect(f"job resume {first.id}" in s.admin.job(second.id).problem, "A drop does not say why it waits.")
    s.admin.resume_job(first.id)
    _finish(s, second)
    s.expect_values({early: None, late: None}, "A drop has skipped a shard")
    s.db.put(late, b"2")
    _drop(s, late, token="only-once")
    s.expect_values({late: b"2"}, "A repeated request has dropped a later write")
    return s.end()


def drop_meets_a_restore():
    s = Stage(1)
    s.db.put(s.b + b"saved", b"1")
    s.admin.create_backup(SPARE / "before")
    job = _paused_drop(s, s.b + b"saved")
    s.admin.restore_backup(SPARE / "before", replace=True)
    s.admin.resume_job(job.id)
    run(2)
    s.expect_values({s.b + b"saved": b"1"}, "A job has dropped from the restored keyspace")
    expect(s.admin.job(job.id).state == "failed", "A drop does not fail when its keyspace is replaced.")
    return s.end()


def drop_meets_a_rebuild():
    s = Stage(1)
    job = _paused_drop(s, s.b + b"gone")
    run(3)
    s.cluster.lose_metadata()
    s.story.operate("rebuild", [])
    s.admin.wait_ready(timeout=30)
    expect(s.admin.job(job.id).state == "failed", "A drop outlives a rebuild.")
    return s.end()


def drop_is_forced_and_then_its_replicas_are_lost():
    s = Stage(3, partition=rng.choice(["hash", "range"]))
    gone, kept = s.b + b"gone", s.b + b"kept"
    _drop(s, kept)  # the node has not missed this one, so it must not be repeated
    for key in gone, kept:
        s.db.put(key, b"1")
    run(1)
    absent = s.node_of(s.a)
    s.faults.kill(absent, FOREVER_S)
    run(7)
    job = s.admin.drop_range("default", prefix=gone)
    run(2)
    expect("--force" in s.admin.job(job.id).problem, "A drop does not wait for an absent replica.")
    s.admin.cancel_job(job.id)
    _drop(s, gone, force=True)

    others = [name for name in s.cluster.nodes if name != absent]
    for name in others:
        s.faults.lose_disk(name, 1)
    s.faults.heal()
    run(8)
    s.story.operate("recover", others)
    s.admin.wait_ready(timeout=30)
    s.expect_values({gone: None, kept: b"1"}, "An old copy has revived dropped rows")
    return s.end()


def follow_awaits_the_end_of_a_drop():
    story = Story(Shape(nodes=1, replicas=1, shards=12, sync_s=0.02), changes_per_node=1)
    story.clients.stop()
    following = story.operations.following
    job = story.admin.drop_range("default", prefix=b"gone")
    following.run(12, every=0.2)
    _finish(story, job)
    backups = len(list_backups(FOLLOWED))
    expect(backups == 1, f"There are {backups} backups after one drop.")
    return story


def follow_awaits_a_drop_that_waits_briefly():
    story = Story(Shape(nodes=1, replicas=1, shards=12, sync_s=0.02), changes_per_node=1)
    story.clients.stop()
    job = story.admin.drop_range("default", prefix=b"gone")
    story.wait(lambda: 1 not in story.cluster.topology.shards)
    story.faults.kill("node-1", FOREVER_S)
    story.wait(lambda: story.cluster.topology.jobs[job.id].problem)
    running = BackgroundCall(lambda: story.operations.following.run(15, every=0.2))
    run(0.5)
    story.faults.heal()
    running.result()
    _finish(story, job)
    backups = len(list_backups(FOLLOWED))
    expect(backups == 1, f"There are {backups} backups after one drop.")
    return story


def follow_does_not_await_a_drop_that_is_stuck():
    story = Story(Shape(nodes=3, replicas=3, shards=2))
    story.clients.stop()
    story.faults.kill("node-3", FOREVER_S)
    run(7)
    job = story.admin.drop_range("default", prefix=b"gone")
    story.operations.following.run(DROP_STUCK_S + 4, every=60)
    expect("--force" in story.admin.job(job.id).problem, "The drop is not stuck.")
    expect(story.operations.following.moments, "A stuck drop leaves the keyspace unprotected.")
    story.admin.cancel_job(job.id)
    return story


def follow_runs_through_drops():
    story = Story(Shape(shards=2, replicas=rng.choice([1, 3]), partition=rng.choice(["hash", "range"])), calls_s=10)
    following = story.operations.following
    following.run(1)
    for _ in range(2):
        story.write_everywhere()
        running = BackgroundCall(lambda: following.run(2, every=0.1))
        run(rng.uniform(0, 0.5))
        story.operate("drop_range")
        running.result()
    expect(len(list_backups(FOLLOWED)) == 1, "It has started over.")
    return story
