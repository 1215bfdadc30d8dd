"""Watches in the situations that the rules of WATCH.md are for. See removals/watches.py."""

import asyncio
import time
from functools import partial
from itertools import repeat

from shardkv import AsyncClient, Client, WriteBatch, errors
from shardkv.limits import Limits
from shardkv.servers.config import NodeSection
from shardkv.topology.view import Topology
from shardkv.transport.serving.admission import open_requests
from shardkv.wire.messages import SKIP_ROWS
from shardkv_node.engine.writes import history_rows
from shardkv_node.replication.core import primary
from shardkv_node.watch import expiries, history_io, history_manager
from shardkv_node.writes.claims.queue import Claim, Purpose
from tests.simulation.story import FOREVER_S, Story, expect
from tests.simulation.workloads.operations import attempt
from tests.simulation.workloads.watchers import STAMPED_KEYS, Watched
from tests.simulation.world import cluster, network, scheduler, threads
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.redis_connection import RedisConnection
from tests.simulation.world.scheduler import rng, run

KEYS = [b"%c-key" % letter for letter in b"0258cfhkmprtwz"]
ONE_NODE = {"nodes": 1, "replicas": 1, "shards": 1}


def _story(*, history_bytes=1 << 30, **shape):
    """Return a story without other programs and without a first minute, and a client."""
    cluster.NodeSection = partial(NodeSection, history_bytes=history_bytes)
    history_manager.FIRST_MINUTE_MS = 0
    story = Story(Shape(**shape))
    story.check_watchers()
    story.clients.stop()
    return story, Client(ROUTERS, timeout=10, direct=False)


def _one_key(key):
    return key, key + b"\0"


def _write_all(db, value, **options):
    for key in KEYS:
        db.put(key, value, **options)


def _split(story):
    shard = story.admin.shards("default")[0]
    at = None if shard.partition == "hash" else b"k" if shard.stop is None else b"8"
    story.admin.wait_job(story.admin.split_shard(shard.id, at=at).id)


def _merge(story):
    story.admin.wait_job(story.admin.merge_shards(*(shard.id for shard in story.admin.shards("default")[:2])).id)


def _restart(story, name="node-1", fault="kill"):
    getattr(story.faults, fault)(name, 0.1)
    run(1)
    story.admin.wait_ready(timeout=20)


def _forgetting(story):
    """Return a call that lets the only node lose what it has written since now."""
    saved = story.cluster.save_directory("node-1")
    return lambda: (story.cluster.replace_directory("node-1", saved), _restart(story))


def _store(story, name="node-1"):
    return story.cluster.machines[name].process._store


def _hidden_letters(story):
    """The kinds of the rows that watches have in the store of the first node."""
    store = _store(story)
    hidden = [number for number, tablet in store.catalog.tablets.items() if tablet.records_of]
    keys = store.scan_page(hidden, history_rows.CHANGES, history_rows.TIMERS_END, keys_only=True).keys
    return {key[16:17] for key in keys}


def _in_background(call):
    async def with_client():
        async with AsyncClient(ROUTERS, timeout=10, direct=False) as db:
            return await call(db)

    return scheduler.Loop("background").create_task(with_client())


def _expect_expired(watched):
    watched.read()
    expect(watched.expired, "The cursor has not expired.")


def watch_continues_after_restarts():
    story, db = _story(**ONE_NODE)
    watched, batch = Watched(story), WriteBatch()
    batch.put("a", "1"), batch.put("b", "2"), batch.put("a", "3"), batch.delete("c")
    watched.read(), db.write(batch)
    watched.read(limit=1), watched.suspend()
    story.faults.blackout("node-1", 1)
    _restart(story)
    db.put("a", "4")
    expect(len(watched.read()) == 3, "A watcher got a gap.")
    return story


def _through_splits_and_merges(**shape):
    story, db = _story(shards=1, **shape)
    live, behind, ahead = Watched(story), Watched(story), Watched(story)
    for change in (_split, _merge, _split, _split, _merge, _merge):
        _write_all(db, b"before")
        live.read(), ahead.read(limit=9), ahead.suspend(), behind.read(limit=2), behind.suspend()
        change(story)
    _write_all(db, b"after")
    for each in (live, behind, ahead):
        each.read()
        expect(len(each.seen) == 7 * len(KEYS) or each.expired, "A watcher got a gap, or a duplicate.")
    return story


def watch_through_splits_and_merges_by_hash():
    return _through_splits_and_merges(nodes=2, replicas=1)


def watch_through_splits_and_merges_by_range():
    return _through_splits_and_merges(nodes=3, replicas=3, partition="range")


def only_the_upper_shard_of_a_merge_is_watched():
    story, db = _story(nodes=1, replicas=1, shards=2, partition="range")
    Watched(story, *_one_key(KEYS[0]))
    watched = Watched(story, b"w")
    db.put("w-expires", "v", ttl=5)
    _merge(story)
    db.put("z", "v")
    watched.read(6)
    return story


def watch_follows_failovers_and_moves():
    story, db = _story(nodes=4, shards=1)
    watched = Watched(story, initial=True)
    for _ in range(2):
        _write_all(db, b"v", ttl=3)
        story.faults.kill(story.replicas_of_first_shard()[0], 4)
        _write_all(db, b"w", ttl=3)
        watched.read(4)
        story.admin.wait_ready(timeout=20)
    (free,) = {*story.cluster.nodes} - {*story.replicas_of_first_shard()}
    story.admin.wait_job(story.admin.move_shard(1, free).id)
    return story


def watch_serves_the_other_shards_while_one_is_down():
    story, db = _story(nodes=2, replicas=1, shards=2, partition="range")
    watched, lower = Watched(story), story.cluster.topology.keyspaces["default"].shards[0]
    db.put(KEYS[0], "v")
    watched.read()
    story.faults.kill(lower.node, FOREVER_S)
    db.put("z", "v")
    expect(watched.read(2) == [("put", b"z")], "The watch does not serve the shard that is up.")
    expect([each.shard for each in watched.watch.missing] == [lower.id], "The watch does not name the missing shard.")
    expect(isinstance(attempt(partial(db.watch, timeout=1)), errors.ShardUnavailable), "A start names no shard.")
    story.faults.heal()
    db.put(KEYS[0], "w")
    expect(watched.read(2) == [("put", KEYS[0])] and not watched.watch.missing, "The shard stays missing.")
    return story


def blocking_watch_leaves_dead_and_silent_routers():
    story, db = _story(**ONE_NODE)
    watched = Watched(story)
    for fault in (story.faults.kill, story.faults.pause):
        fault(watched.watch._connection.address[0], FOREVER_S)
        db.put("a", "v")
        expect(watched.read(15, limit=1), "The watch has not found the other router.")
        story.faults.heal(), run(1)
    return story


def start_of_a_recording_is_lost():
    story, db = _story(**ONE_NODE)
    Watched(story, *_one_key(b"a"))
    forget = _forgetting(story)
    watched = Watched(story, *_one_key(b"b"), may_expire=True)
    watched.suspend(), forget(), db.put("b", "unrecorded")
    Watched(story, *_one_key(b"b"))
    db.put("b", "recorded")
    _expect_expired(watched)
    return story


def cursor_has_passed_a_lost_write():
    story, db = _story(**ONE_NODE)
    after_page, inside_page, before = (Watched(story, may_expire=expires) for expires in (True, True, False))
    before.suspend()
    forget = _forgetting(story)
    db.put_many({"a": "lost", "b": "lost"})
    after_page.read(), after_page.suspend(), inside_page.read(limit=1), inside_page.suspend()
    forget()
    db.put("c", "v")
    _expect_expired(after_page), _expect_expired(inside_page)
    return story


def loss_of_a_watched_shard_is_accepted():
    story, db = _story(nodes=2, replicas=1, shards=2, partition="range")
    lower = story.cluster.topology.keyspaces["default"].shards[0]
    connected, suspended, spared = (
        Watched(story, may_expire=True),
        Watched(story, may_expire=True),
        Watched(story, b"z"),
    )
    db.put(KEYS[0], "lost"), db.put("z", "kept")
    connected.read(), suspended.suspend()
    story.faults.lose_disk(lower.node, 0.1), run(2)
    expect(story.operate("recover", [lower.node]) is None, "The loss is not accepted.")
    story.admin.wait_ready(timeout=30)
    again = Watched(story)
    db.put(KEYS[0], "new"), connected.read(2)
    _expect_expired(connected), _expect_expired(suspended)
    expect(spared.read() == [("put", b"z")] and again.read() == [("put", KEYS[0])], "A watcher got a gap.")
    return story


def range_ends_and_is_recorded_again():
    story, db = _story(**ONE_NODE)
    Watched(story, *_one_key(b"a"))
    watched = Watched(story, *_one_key(b"b"), keep=10, may_expire=True)
    db.put("b", "v", ttl=25)
    watched.read(), watched.suspend(), run(22), db.put("b", "unrecorded", ttl=60), db.delete("b")
    again = Watched(story, *_one_key(b"b"))
    _expect_expired(watched)
    expect(not again.read(5), "A watcher got an expiry of a key that was deleted before.")
    return story


def range_of_a_waiting_call_ends():
    story, db = _story(**ONE_NODE)
    Watched(story, *_one_key(b"a"))
    watched = Watched(story, *_one_key(b"b"), keep=10, may_expire=True)
    run(6), watched.read(0.1)
    story.cluster.machines["node-1"].clock.offset_s += 3600
    Watched(story, *_one_key(b"wakes the keeper")), run(0.2), db.put("b", "unrecorded")
    Watched(story, *_one_key(b"b"))
    watched.read(6)
    expect(watched.expired, "The cursor has not expired.")
    return story


def only_the_head_is_left_when_all_watches_have_ended():
    story, db = _story(**ONE_NODE)
    watched = Watched(story, keep=10, may_expire=True)
    db.put("a", "v", ttl=3600)
    watched.read(), watched.suspend(), run(9.5)
    expect(_hidden_letters(story) == {b"c", b"h", b"r", b"t"}, "The history is gone too early.")
    run(11)
    expect(_hidden_letters(story) == {b"h"} and not _store(story).writer.history.recorded, "The recording goes on.")
    _restart(story)
    expect(not _store(story).writer.history.recorded, "The recording goes on after a restart.")
    _expect_expired(watched)
    return story


def watch_is_kept_for_its_time_and_through_an_outage():
    story, db = _story(**ONE_NODE)
    watched, behind = Watched(story, keep=10), Watched(story, keep=10, may_expire=True)
    behind.suspend()
    for _ in range(3):
        db.put("a", "v"), run(9), watched.read(0.5), watched.suspend()
    _expect_expired(behind)
    history_manager.FIRST_MINUTE_MS = 60_000
    db.put("a", "v"), story.faults.kill("node-1", 30), run(45)
    expect(watched.read(), "A cursor expired in the first minute of a node.")
    return story


def history_outgrows_its_limit():
    story, db = _story(nodes=1, replicas=1, shards=2, partition="range", history_bytes=30_000)
    stopped, small = Watched(story, b"z", may_expire=True), Watched(story, *_one_key(KEYS[0]))
    quiet = Watched(story, *_one_key(b"y"))
    stopped.suspend(), small.suspend(), db.put(KEYS[0], "kept"), run(40), quiet.read(0.1)
    for _ in range(30):
        db.put("z", bytes(2000)), run(0.1), quiet.read(0)
    run(1.1), quiet.read(0.1)
    expect(_history_bytes(story) <= 30_000, "It is too large.")
    quiet.suspend(), db.put("y", "v")
    _expect_expired(stopped)
    return story


def halves_count_their_history_once():
    story, db = _story(**ONE_NODE, partition="range", history_bytes=60_000)
    behind = Watched(story)
    behind.suspend()
    for _ in range(3):
        db.put_many(dict.fromkeys(KEYS, bytes(1000)))
    for change in (_split, _split, _merge, _merge):
        change(story), run(2.5)
        expect(_history_bytes(story) < 50_000, f"The history counts for too much: {_history_bytes(story)}.")
        listed = sum(each.bytes for each in story.admin.history())
        expect(40_000 < listed < 50_000, f"The listing has {listed} bytes of history.")
    expect(len(behind.read()) == 3 * len(KEYS), "A watcher got a gap.")
    return story


def _shed_upper_half(**shape):
    """Split a shard with 20 changes below its bound. Returns watchers of all keys, from before them and among them."""
    story, db = _story(**ONE_NODE, partition="range", **shape)
    behind, inside = Watched(story), Watched(story)
    for number in range(20):
        db.put(b"a%d" % number, bytes(1000))
    db.put("z", "v")
    behind.suspend(), inside.read(limit=3), inside.suspend()
    _split(story), run(3)
    return story, db, behind, inside


def nearly_empty_half_prunes_the_history_and_is_merged_again():
    story, db, behind, inside = _shed_upper_half()
    maintainers = story.cluster.machines["node-1"].process._watches.histories.by_tablet.values()
    expect(min(maintainer.size for maintainer in maintainers) < 2000, "A nearly empty half keeps the history.")
    expect(len(inside.read()) == 18, "A watcher got a gap.")
    _merge(story), db.put("z", "w")
    expect(len(behind.read()) == 22, "A watcher got a gap.")
    return story


def trimmed_half_is_merged_with_one_that_has_shed():
    story, db, behind, inside = _shed_upper_half(history_bytes=30_000)
    behind.may_expire = inside.may_expire = True
    for number in range(12):
        db.put(b"b%d" % number, bytes(1000))
    run(2.5), _merge(story)
    _expect_expired(behind)
    return story


def halves_shed_nothing_beside_an_older_process():
    Topology.lacking = lambda self, feature: ["node-2"] if feature == SKIP_ROWS else []
    story, *_ = _shed_upper_half()
    maintainers = story.cluster.machines["node-1"].process._watches.histories.by_tablet.values()
    expect(min(maintainer.size for maintainer in maintainers) > 20_000, "An older primary would expire these cursors.")
    return story


def _history_bytes(story, name="node-1"):
    return story.cluster.machines[name].process._watches.status()["history_bytes"]


def _noting(owner, name, note_result):
    """Pass each result of a function to `note_result`."""
    function = getattr(owner, name)

    def noting(*arguments, **options):
        note_result(result := function(*arguments, **options))
        return result

    setattr(owner, name, noting)


def many_keys_expire_one_after_the_other():
    network.SLOW_SHARE = 0  # a slow message would exceed the bound below
    expiries.NEAR_MIN, pages, writes = 8, [], []
    story, db = _story(nodes=1, replicas=1, shards=2)
    watched, keys = Watched(story), [b"session-%03d" % number for number in range(400)]
    ttls = rng.sample([1 + number / 50 for number in range(400)], k=400)
    _noting(history_io, "scan", pages.append), _noting(history_io, "HistoryWrite", writes.append)
    db.batch_put(keys, [b"v"] * 400, ttl=ttls)
    started_at, ttl_of, late = scheduler.peek(), dict(zip(keys, ttls, strict=True)), {}
    while len(late) < 400 and (events := watched.read(2, limit=1)):
        late |= {key: scheduler.peek() - started_at - ttl_of[key] for kind, key in events if kind == "expire"}
    expect(len(late) == 400, "An expiry is wrong or missing.")
    expect(sum(len(page.keys) for page in pages) < 40 * 400, "The node reads too many timers.")
    expect(len(writes) < 260, f"The node writes too often: {len(writes)}.")
    expect(max(late.values()) < 0.25, f"An expiry is {max(late.values()):.2f} s late.")
    return story


def sweeps_of_all_shards_share_one_budget():
    story, db = _story(nodes=1, replicas=1, shards=8)
    watched, steps = Watched(story), []
    _write_all(db, b"v", ttl=3600), watched.read(), watched.suspend()
    _noting(history_io, "scan", lambda page: (scheduler.block(0.1), steps.append(scheduler.peek())))
    _restart(story), run(20)
    expect(len(steps) >= 8 and steps[7] - steps[0] > 5, "The scans take too much of the node's time.")
    return story


def long_keep_holds_only_its_own_range():
    story, db = _story(**ONE_NODE)
    week, live = Watched(story, *_one_key(b"a")), Watched(story, b"u", b"v", keep=10)
    behind = Watched(story, b"u", b"v", keep=10, may_expire=True)
    week.suspend(), behind.suspend()
    db.put_many({"a": "kept", "upload": bytes(50_000)})
    run(8), live.read()
    expect(_history_bytes(story) > 50_000, "The changes are gone too early.")
    run(4), live.read()
    expect(_history_bytes(story) < 1000, "The changes outlive their keep.")
    _expect_expired(behind)
    db.put("upload", bytes(50_000)), live.read(), live.suspend(), _restart(story), run(25)
    live.may_expire = True
    expect(_history_bytes(story) < 1000, "The changes outlive their keep.")
    expect(week.read() == [("put", b"a")], "A watcher got a gap.")
    return story


def operator_frees_one_range():
    story, db = _story(shards=2)
    kept, freed = Watched(story, b"a", b"b"), Watched(story, b"u", None, keep=3600, may_expire=True)
    db.put_many({"a": bytes(5000), "upload": bytes(50_000), "value": bytes(50_000)})
    large, small = story.admin.history()
    expect((large.start, large.stop, large.keep_ms, large.shards) == (b"u", None, 3_600_000, 2), f"Wrong: {large}")
    expect(100_000 < large.bytes < 101_000 and 5000 < small.bytes < 5200, f"Wrong sizes: {large}, {small}")
    refusal = attempt(story.admin.free_history, [large.id, "unknown"])
    expect(isinstance(refusal, errors.InvalidArgument) and len(story.admin.history()) == 2, "An unknown id is taken.")
    story.admin.free_history([large.id]), run(2)
    expect(all(_history_bytes(story, name) < 7000 for name in story.cluster.nodes), "The history is not freed.")
    _expect_expired(freed)
    expect(kept.read() == [("put", b"a")], "A watcher got a gap.")
    kept.may_expire = True
    story.admin.free_history(None), run(2)
    expect(not story.admin.history() and not _history_bytes(story), "The history is not freed.")
    return story


def watch_starts_beside_follow_and_outlives_it():
    story, db = _story(shards=2)
    story.operations.following.run(1)
    watched = Watched(story, b"a", b"b", keep=3600)
    db.put("a", "before")
    listed = {each.start: each.is_followed for each in story.admin.history()}
    story.operate("unfollow_backup"), run(2)
    db.put("a", "after")
    expect(watched.read() == [("put", b"a")] * 2, "A watcher got a gap.")
    expect(listed == {b"": True, b"a": False}, f"Wrong ranges beside follow: {listed}")
    expect([each.start for each in story.admin.history()] == [b"a"], "The history of follow is not freed.")
    return story


def watch_starts_inside_a_wider_range_and_outlives_it():
    story, db = _story(**ONE_NODE)
    Watched(story, may_expire=True).suspend()
    watched = Watched(story, b"a", b"b", keep=3600)
    db.put("a", "before")
    story.admin.free_history([each.id for each in story.admin.history() if not each.start]), run(2)
    db.put("a", "after")
    expect(watched.read() == [("put", b"a")] * 2, "A watcher got a gap.")
    return story


def follower_of_two_primaries_has_too_much_history():
    story, db = _story(nodes=5, replicas=3, shards=5, history_bytes=60_000)
    for name in story.cluster.nodes[1:]:  # so only the first node sees a need to trim
        story.cluster.machines[name].process._watches.histories._bytes_max = 1 << 30
    Watched(story, may_expire=True).suspend()
    for _ in range(20):
        _write_all(db, bytes(1000))
    run(9)
    expect(30_000 < _history_bytes(story) <= 60_000, f"A node has too much history: {_history_bytes(story)}.")
    return story


def shard_returns_while_a_program_waits_for_an_event():
    story, _ = _story(**ONE_NODE)
    watched = Watched(story)
    story.faults.kill("node-1", 3), watched.read(1)
    expect(watched.watch.missing, "The watch hides that it is cut off.")
    started_at = scheduler.peek()
    expect(not watched.watch.poll(15) and scheduler.peek() > started_at + 14, "A poll returns nothing before its time.")
    story.faults.kill("node-1", 3), watched.read(1)
    started_at = scheduler.peek()
    while not watched.watch.is_caught_up:
        watched.watch.poll(60)
    expect(scheduler.peek() < started_at + 15, "A poll sleeps although the watch has caught up.")
    return story


def node_without_a_history_refuses_watches():
    story, db = _story(**ONE_NODE, history_bytes=0)
    expect("history_bytes" in str(attempt(db.watch)), "The watch is not refused.")
    _expect_lock_is_handed_on(db, within_s=0.5)
    return story


def full_disk_accepts_watched_deletes_and_drops_the_history():
    story, db = _story(**ONE_NODE)
    live, stopped = Watched(story), Watched(story, may_expire=True)
    _write_all(db, bytes(1000))
    stopped.suspend(), live.read()
    disk = story.cluster.machines["node-1"].disk
    disk.room = 4 << 20
    run(2)
    with network.without_slow_messages():  # the last attempt has too little time for one
        expect(isinstance(attempt(db.put, "a", "v"), errors.DiskFull), "The disk is not full.")
    db.delete(KEYS[0])
    expect(live.read(12) == [("delete", KEYS[0])], "The delete is not reported.")
    expect(b"c" not in _hidden_letters(story), "The history stays on a full disk.")
    _expect_expired(stopped)
    disk.room = None
    return story


def power_fails_after_an_unsynced_write_was_watched():
    story, db = _story(**ONE_NODE, durability="os")
    watched = Watched(story)
    db.put("a", "v")
    watched.read(limit=1)
    story.faults.kill("node-1", 0.1)
    story.cluster.machines["node-1"].disk.settle(keep=0)
    run(2)
    return story


def _depose_primary(story):
    """Cut the primary and one router off from the news, and stop the primary from noticing that by its clock."""
    primary.WAIT_S = FOREVER_S
    old, *followers = story.replicas_of_first_shard()
    links = [(old, other) for other in (*followers, "meta")] + [("router-1", "meta")]
    story.faults.cut_links([link[::way] for link in links for way in (1, -1)], FOREVER_S)
    return old


def deposed_primary_is_asked_to_start_a_watch():
    story, _ = _story(shards=1)
    db = Client("router-2:1", timeout=10, direct=False)
    Watched(story, routers="router-2:1", keep=600)
    old = _depose_primary(story)
    story.wait(lambda: story.replicas_of_first_shard()[0] != old)
    db.put("a", "new")
    stale = Client("router-1:1", timeout=3)
    expect(attempt(partial(stale.watch, initial=True, keep=600)), "A deposed primary has started a watch.")
    return story


def deposed_primary_is_asked_to_continue_a_watch():
    story, _ = _story(shards=1)
    db = Client("router-2:1", timeout=10, direct=False)
    db.put_many({"a": "old", "b": "old"})
    ahead, listing, confirming = (Watched(story, initial=each, routers="router-2:1") for each in (False, True, False))
    listing.read(limit=1), listing.suspend("router-1:1"), confirming.suspend("router-1:1")
    old = _depose_primary(story)
    story.wait(lambda: story.replicas_of_first_shard()[0] != old)
    db.put("b", "new")
    ahead.read(), ahead.suspend("router-1:1")
    for each in (ahead, confirming):
        attempt(each.read, 2)
    confirming.watch.catch_up(), attempt(confirming.read, 2)
    expect(not confirming.watch.is_caught_up, "A deposed primary has confirmed its head.")
    attempt(listing.read, 2)
    expect(not listing.ready_at, "A deposed primary has listed its rows.")
    return story


def primary_dies_with_a_pending_write():
    story, _ = _story(shards=1)
    watched = Watched(story)
    watched.suspend()
    old, *followers = story.replicas_of_first_shard()
    story.faults.cut_links([(old, other) for other in followers], FOREVER_S)
    writing = _in_background(lambda db: db.put("a", "pending"))
    run(0.1)
    expect(not watched.read(0.2), "A watcher got a write that is not committed.")
    writing.cancel(), story.cluster.wipe(old), story.faults.kill(old, 3)
    return story


def rows_change_while_they_are_listed():
    story, db = _story(**ONE_NODE)
    _write_all(db, b"old")
    watched = Watched(story, initial=True)
    for _ in range(3):
        watched.read(limit=3), watched.suspend()
        _write_all(db, b"1"), _write_all(db, b"2"), db.delete(KEYS[-2])
    return story


def _expire_around(change, **shape):
    """Let keys expire just before a change and just after it, while others are deleted or extended in time."""
    story, db = _story(**shape)
    watched = Watched(story)
    _write_all(db, b"v", ttl=1)
    db.delete_many(KEYS[::4])
    for key, ttl in [*zip(KEYS[1::4], repeat(3600)), *zip(KEYS[2::4], repeat(4))]:
        db.expire(key, ttl)
    watched.read(0.1), watched.suspend(), run(rng.uniform(0, 0.9))
    change(story)
    expected = [("expire", key) for key in sorted(KEYS[2::4] + KEYS[3::4])]
    expect(sorted(watched.read(8)) == expected, "An expiry is wrong or missing.")
    return story


def keys_expire_around_a_failover():
    return _expire_around(lambda story: story.faults.kill(story.replicas_of_first_shard()[0], 10), shards=1)


def keys_expire_around_a_merge():
    return _expire_around(_merge, nodes=2, replicas=1, shards=2)


@network.without_slow_messages()
def keys_expire_unless_they_are_deleted_or_extended():
    story, db = _story(**ONE_NODE)
    db.put("before", "v", ttl=2)
    watched = Watched(story, initial=True)
    watched.read(0.1)
    for key in ("expires", "deleted", "extended", "persisted"):
        db.put(key, "v", ttl=1)
    db.delete("deleted"), db.expire("extended", 3600), db.persist("persisted")
    watched.read(0.1), watched.suspend()
    story.faults.kill("node-1", 3), run(4), story.admin.compact(["node-1"])
    expect(sorted(watched.read(2)) == [("expire", b"before"), ("expire", b"expires")], "An expiry is wrong or missing.")
    db.put("soon", "v", ttl=1)
    expect(len(watched.read(1.1, limit=2)) == 2, "An expiry is late.")
    return story


def keys_expire_after_a_move_to_a_clock_that_is_behind():
    """A timer travels in one of three ways: in a table, in the dump of a memtable, or in the log."""
    story, db = _story(nodes=2, replicas=1, shards=1)
    [owner] = story.replicas_of_first_shard()
    [target] = {*story.cluster.nodes} - {owner}
    story.cluster.machines[owner].clock.offset_s = 40
    watched = Watched(story)
    db.put("table", "v", ttl=5)
    story.admin.compact([owner])
    db.put("memtable", "v", ttl=4)
    staged = []
    story.faults.ambush(["target.staged"], lambda name: (staged.append(name), story.faults.pause(name, 0.3)))
    job = story.admin.move_shard(1, target)
    story.wait(lambda: staged)
    db.put("log", "v", ttl=4)
    story.admin.wait_job(job.id, timeout=20)
    run(5)
    expired = {key for kind, key in watched.read() if kind == "expire"}
    expect(expired == {b"table", b"memtable", b"log"}, f"An expiry is late: only {expired} have expired.")
    return story


def expired_key_is_written_in_the_group_of_its_review():
    story, db = _story(shards=1)
    watched = Watched(story)
    db.put("a", "1", ttl=0.5)
    story.faults.pause(story.replicas_of_first_shard()[1], 0.7)
    _in_background(lambda db: db.put("b", "keeps the next group waiting"))
    run(0.6)
    _in_background(lambda db: db.put("a", "2"))
    watched.read(1)
    return story


def key_is_locked_while_it_is_listed_and_expires():
    story, db = _story(**ONE_NODE)
    db.put("a", "v", ttl=1)
    watched, machine = Watched(story), story.cluster.machines["node-1"]
    claims = machine.process._committer.claims
    lock = Claim(Purpose.LOCK, next(iter(_store(story).tablets.labels)), exclusive={b"a"})
    machine.loop.call_soon(claims.restore, lock)
    listing = Watched(story, initial=True)
    expect(not listing.read(0.5), "A locked key was listed.")
    expect(not watched.read(2), "A locked key has expired.")
    machine.loop.call_soon(claims.release, lock)
    expect(watched.read() == [("expire", b"a")], "An expiry is wrong or missing.")
    return story


def watch_catches_up_right_after_commits():
    story, db = _story(nodes=3, replicas=1, shards=6)
    watched = Watched(story)
    for stamp in (b"%d" % number for number in range(10)):
        db.transact(lambda tx: tx.put_many(dict.fromkeys(STAMPED_KEYS, stamp)))  # noqa: B023
        expect(watched.catch_up(stamp), "The watch does not catch up.")
    return story


def watch_catches_up_while_locks_follow_each_other():
    story, _ = _story(nodes=1, replicas=1, shards=2, partition="range")
    watched, machine = Watched(story), story.cluster.machines["node-1"]
    claims, period = machine.process._committer.claims, machine.process._ownership.period_of(1)

    def lock(number, seconds):
        claim = Claim(Purpose.LOCK, period.tablet, exclusive={b"0-%d" % number})
        claims.add(period, claim)
        machine.loop.call_later(seconds, claims.release, claim)

    for number in range(20):
        machine.loop.call_later(number / 10, lock, number, 0.15)
    run(0.01)
    expect(watched.catch_up(seconds=1), "The watch does not catch up.")
    run(3), machine.loop.call_soon(lock, 20, 4), run(0.01)
    expect(not watched.catch_up(seconds=2), "The watch has caught up beside a lock.")
    expect("lock" in str(watched.watch.missing), "The watch does not name the lock.")
    expect(watched.catch_up() and not watched.watch.missing, "The watch does not catch up.")
    return story


def watch_catches_up_while_it_lists():
    story, db = _story(**ONE_NODE)
    _write_all(db, bytes(100_000))
    watched = Watched(story, initial=True)
    expect(not watched.watch.is_caught_up, "A caught-up watch lacks initial rows.")
    watched.read(limit=1), db.put_many(dict.fromkeys(STAMPED_KEYS, "new"))
    expect(watched.catch_up(b"new"), "The watch does not catch up.")
    return story


def watch_catches_up_again_and_again():
    story, db = _story(**ONE_NODE)
    Watched(story, b"z").suspend()
    watched, watches = Watched(story, *_one_key(b"a")), story.cluster.machines["node-1"].process._watches
    run(60)
    for _ in range(20):
        watched.read(0.05), db.put("z", bytes(300_000))  # more than a probe passes in one call
        expect(watched.catch_up(), "The watch does not catch up.")
    expect(watches.status()["watches"] <= 2, "One watch holds many calls.")
    started_at = scheduler.peek()
    threads.Thread(lambda: (threads.sleep(0.5), watched.watch.catch_up()))
    expect(not watched.watch.poll(10) and scheduler.peek() < started_at + 1, "The reader has not noticed catch_up.")
    return story


def watch_loses_and_regains_all_routers():
    story, _ = _story(nodes=2, replicas=1, shards=2)
    watched = Watched(story)
    for fault in (story.faults.kill, story.faults.pause):
        run(60), watched.read()
        fault("router-1", 25), fault("router-2", 25), watched.read(15)
        reasons = [type(each.error) for each in watched.watch.missing]
        expect(reasons == [errors.RouterUnavailable] * 2, f"The watch hides that it is cut off: {reasons}")
        expect(not watched.watch.is_caught_up, "The watch hides that it is cut off.")
        watched.read(15)
        expect(watched.watch.is_caught_up, "The shards stay missing.")
    return story


def answer_waits_in_the_socket_or_on_the_node():
    network.latency = lambda: 0.0005  # without the rare slow message, which would exceed the bounds below
    story, db = _story(**ONE_NODE)
    watched = Watched(story)
    for on_node_s, in_socket_s in ((0, 8), (8, 0), (8, 8)):
        run(30), watched.read(0.1)
        run(on_node_s), db.put("a", "v", ttl=600), run(in_socket_s), watched.read(limit=1)
        expect(abs(watched.seen[-1].ttl - db.ttl("a")) < 0.1, "An event has the wrong TTL.")
    watched.suspend(), db.put("a", "v", ttl=600), run(8), watched.read(0)
    expect(len(watched.seen) == 4, "The first poll of a saved cursor has no event.")
    expect(abs(watched.seen[-1].ttl - db.ttl("a")) < 0.1, "An event has the wrong TTL.")
    return story


def new_watches_of_a_saved_cursor_poll_without_waiting():
    story, db = _story(nodes=3, replicas=1, shards=3)
    watched = Watched(story)
    watched.suspend(), _write_all(db, b"v")
    expect(len(watched.read(0)) == len(KEYS), "The first poll of a saved cursor has no event.")
    watched.suspend(), story.faults.pause("node-1", 20), run(0.1)
    started_at = scheduler.peek()
    watched.read(0)
    expect(scheduler.peek() < started_at + 2.1, "A frozen node keeps a cursor from continuing.")
    return story


def _expect_lock_is_handed_on(db, *, within_s, held_s=3.0):
    async def wait(other):
        async with other.lock("lock", ttl=60):
            return scheduler.peek()

    with db.lock("lock", ttl=60, auto_extend=False):  # so that all further writes are the waiter's
        waiter = _in_background(wait)
        run(held_s)
        released_at = scheduler.peek()  # the waiter may have the lock before the release has returned
    expect(run(within_s, waiter.done) and waiter.result() > released_at, "The waiter has not got the lock.")


def waiters_sleep_until_the_lock_is_released_or_expires():
    network.latency = lambda: 0.0005  # without the rare slow message, which would exceed the bounds below
    story, db = _story(**ONE_NODE)
    counts = story.cluster.machines["node-1"].process._service.counts
    _expect_lock_is_handed_on(db, within_s=0.03, held_s=25)
    expect(counts["write"] <= 8, f"The waiter polls: {counts}")
    db.lock("crashed", ttl=5).acquire()
    started_at, writes = scheduler.peek(), counts["write"]
    with db.lock("crashed", ttl=5):
        expect(
            4.9 < scheduler.peek() - started_at < 5.1 and counts["write"] - writes <= 7, "The waiter missed the TTL."
        )
    db.lock("held", ttl=60).acquire()
    started_at = scheduler.peek()
    expect(isinstance(attempt(db.lock("held", ttl=5, wait=2).acquire), errors.LockHeld), "The wait has no end.")
    expect(2 <= scheduler.peek() - started_at < 2.1, "The wait has the wrong length.")
    return story


def lock_is_extended_until_the_cluster_is_out_of_reach():
    story, db = _story(shards=1)

    async def hold(other, seconds):
        async with other.lock("lock", ttl=6, auto_extend=True) as lock:
            await asyncio.sleep(seconds)
            return attempt(lock.check)

    holder = _in_background(partial(hold, seconds=20))
    run(5), story.faults.kill(story.replicas_of_first_shard()[0], 5), run(14)
    expect(db.exists("lock") and run(2, holder.done) and holder.result() is None, "The lock was not kept.")
    expect(not db.exists("lock"), "The lock was not released.")
    for cut_s, block_s in ((10, 15), (FOREVER_S, 10)):
        holder = _in_background(partial(hold, seconds=block_s))
        run(1), story.faults.cut_links([("background", None), (None, "background")], cut_s)
        story.wait(holder.done, 60)
        expect(isinstance(holder.exception() or holder.result(), errors.LockLost), "The loss was not reported.")
    return story


def idle_watchers_outnumber_the_limits_on_requests():
    open_requests.ASIDE_FACTOR = 0  # as if the room for stalled requests were used up (T31)
    cluster.DEFAULT_LIMITS = Limits(requests_in_flight_max=8, watches_max=30)
    story, db = _story(**ONE_NODE)

    async def watch_many(other):
        watches = [await other.watch(f"k{number}") for number in range(20)]
        return await asyncio.gather(*(anext(watch) for watch in watches))

    watching = _in_background(watch_many)
    run(3)
    for number in range(20):
        for router in ("router-1:1", "router-2:1"):
            with Client(router, timeout=0.5) as other:
                expect(not attempt(other.get, "k"), "Idle watchers stop other requests.")
        db.put(f"k{number}", "v")
    expect(run(1, watching.done), "Idle watchers stop other requests.")
    return story


def watches_past_the_limit_say_so():
    cluster.DEFAULT_LIMITS = Limits(watches_max=2)
    story, db = _story(**ONE_NODE)
    watches, readers, lines = [], [], []
    scheduler.note.listeners.append(lines.append)

    async def watch_many(other):
        watches.extend([await other.watch("k") for _ in range(3)])
        await asyncio.sleep(60)  # so that their calls wait for long
        readers.extend(asyncio.ensure_future(anext(watch)) for watch in watches)
        await asyncio.wait(readers)

    watching = _in_background(watch_many)
    run(65)
    reasons = [type(each.error) for watch in watches for each in watch.missing]
    expect(reasons == [errors.Overloaded], f"A watch hides that it is refused: {reasons}")
    warnings = [line for line in lines if "watch_not_served" in line and "watches_max" in line]
    expect(len(warnings) == 1, f"The log hides that a watch is refused, or repeats it: {warnings}")
    expect(isinstance(attempt(partial(db.watch, timeout=1)), errors.Overloaded), "A start past the limit succeeds.")
    db.put("k", "v")
    expect(run(2, watching.done) and not any(watch.missing for watch in watches), "The shards stay missing.")
    return story


def busy_range_is_read_in_batches_and_a_quiet_one_at_once():
    story, db = _story(**ONE_NODE)
    watched = Watched(story)
    for count, is_batched in ((40, True), (2, False)):
        run(1), db.put_many({f"k{number}": "v" for number in range(count)})
        watched.read(limit=count)
        due_in_s = watched.watch._plan.next_call_at() - time.monotonic()
        expect((due_in_s > 0) == is_batched and due_in_s <= 0.01, f"The next call is due in {due_in_s} s.")
    return story


def watch_takes_no_connection_of_its_client():
    story, _ = _story(**ONE_NODE)
    with Client(ROUTERS, connections_max=1, direct=False) as db, db.watch("a") as watch:
        assert not db._transport.routers._lent, "The watch has taken the connection."  # a put would wait for real
        db.put("a", "v")
        expect(watch.poll(1), "A watcher got a gap.")
    return story


def keyspace_is_restored_or_dropped():
    story, db = _story(nodes=2, replicas=1)
    story.operations.create_backup()
    connected, suspended = Watched(story, may_expire=True), Watched(story, may_expire=True)
    db.put("a", "v"), connected.read(), suspended.suspend()
    story.operations.restore_backup("default", replicas=1)
    expect(_hidden_letters(story) == set() or run(5, lambda: not _hidden_letters(story)), "A backup has a history.")
    _expect_expired(connected), _expect_expired(suspended)
    return story


def redis_clients_count_a_watched_key():
    """The watch starts while they share commits."""
    story, db = _story()
    keys, loop, numbers = rng.sample(KEYS, rng.choice([1, 3])), scheduler.Loop("redis"), []

    async def count_up():
        connection = RedisConnection()
        for _ in range(12):
            numbers.append((await connection.multi([("INCR", key) for key in keys]))[0])
        connection.close()

    tasks = [loop.create_task(count_up()) for _ in range(8)]
    story.wait(lambda: len(numbers) > 4)
    with db.watch(keys[0]) as watch:
        start = int(db.get(keys[0]))
        story.wait(lambda: all(task.done() for task in tasks))
        missed = {number for number in numbers if number > start}
        watch.catch_up()
        while not watch.is_caught_up:
            missed -= {int(event.value) for event in watch.poll(1)}
    expect(sorted(numbers) == [*range(1, 97)], "A Redis client has failed, or counted twice.")
    expect(not missed, f"The watch has missed {sorted(missed)}.")
    return story


def redis_pipelines_repeat_a_watched_key():
    """Their writes are combined, meet conditional ones, and are retried across a split and a restart."""
    story, db = _story()
    key, loop, acknowledged = rng.choice(KEYS), scheduler.Loop("redis"), []
    is_over = False

    async def set_values(caller):
        connection, count = RedisConnection(), 0
        while not is_over:
            values = [b"%d:%06d" % (caller, count + number) for number in range(4)]
            count += len(values)
            commands = [("SET", each, value) for value in values for each in (key, rng.choice(KEYS) + b"+")]
            replies = await connection.pipeline([*commands, ("INCR", key + b"#")])
            acknowledged.extend(value for value, reply in zip(values, replies[::2], strict=False) if reply == "OK")
            await asyncio.sleep(rng.choice([0, 0.2]))
        connection.close()

    with db.watch(key) as watch:
        tasks = [loop.create_task(set_values(caller)) for caller in range(3)]
        story.wait(lambda: len(acknowledged) > 20)
        _split(story)
        _restart(story)
        is_over = True
        story.wait(lambda: all(task.done() for task in tasks))
        events = []
        watch.catch_up()
        while not watch.is_caught_up:
            events += watch.poll(1)
    seen = [event.value for event in events]
    expect({*acknowledged} <= {*seen}, f"The watch has missed {len({*acknowledged} - {*seen})} values.")
    by_caller = sorted(seen, key=lambda value: value[0])
    expect(by_caller == sorted({*seen}), "The watch got a value twice, or out of order.")
    expect((seen[-1], events[-1].version) == tuple(db.get(key, with_version=True)), "The last event is not the row.")
    return story
