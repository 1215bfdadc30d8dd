"""Keyspaces with a maximum size. The rules are in the node's `sizes` package."""

from functools import partial

from shardkv import Client, errors
from shardkv.wire.checks import DELETE, PUT
from shardkv.wire.frames import Write
from tests.simulation.stage import Sender, Stage, put
from tests.simulation.story import Story, expect
from tests.simulation.workloads.operations import LOCATION, attempt
from tests.simulation.workloads.sizes import MAX_BYTES, NAME, FullKeyspace
from tests.simulation.world import network, scheduler
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import rng

EVICTED = "Keys were evicted from a keyspace that does not evict"


def _quiet_story(nodes=2, **shape):
    story = Story(Shape(nodes=nodes, replicas=1, shards=1, **shape))
    story.clients.stop()
    return story


def _reported_bytes(story):
    """Return the use of the keyspace, once it is known: a new primary has to report it first."""
    for _ in range(10):
        (used,) = (each.used_bytes for each in story.admin.keyspaces() if each.name == NAME)
        if used is not None:
            return used
        scheduler.run(0.5)
    return None


def _through_changes_and_faults(**options):
    """The clients of the story check that `default` loses nothing."""
    story = Story(Shape(nodes=4, replicas=3, shards=1), calls_s=1)
    full = FullKeyspace(story, partition=rng.choice(["hash", "range"]), replicas=rng.choice([1, 3, 3]), **options)
    full.fill(MAX_BYTES * 3 // 4)
    with full.db.watch(initial=True, keep=600) as watch:
        full.start(pause_s=0.1)
        for fault in "kill", "lose_replies", rng.choice(["pause", "power_loss", "terminate", "depose"]):
            full.change_shards()
            primary = rng.choice(story.cluster.topology.keyspaces[NAME].shards).node
            story.faults.strike(fault, primary, rng.choice([0.3, 2.5]))
            scheduler.run(1.5)
        story.admin.wait_ready(timeout=30, ignore_full=True)
        scheduler.run(1.5)
        full.stop()
        scheduler.run(2)
        watched = {}
        watch.catch_up()
        while not watch.is_caught_up:
            watched |= {event.key: event.value for event in watch.poll(1)}
    rows = dict(full.db.scan())
    expect({key: value for key, value in watched.items() if value is not None} == rows, "A watch has other keys.")
    size = sum(map(len, rows)) + sum(map(len, rows.values()))
    used = _reported_bytes(story)
    expect(used == size, f"The status says {used} bytes, but the keyspace has {size}.")
    expect(size > 0.85 * MAX_BYTES, f"The keyspace is not full: it has {size} bytes.")
    return full, rows, size


def cache_stays_full_through_changes_and_faults():
    full, _, size = _through_changes_and_faults(cache=True)
    expect(not full.refused, "A cache has refused a write.")
    expect(size <= MAX_BYTES, f"A cache stays at {size} bytes.")
    return full.end()


def full_keyspace_refuses_through_changes_and_faults():
    full, rows, _ = _through_changes_and_faults()
    expect(full.acknowledged <= rows.keys(), f"{EVICTED}.")
    expect(full.refused.isdisjoint(rows), "A transaction was refused, and applied.")
    full.db.delete_many(sorted(rows)[: len(rows) // 2])
    expect(attempt(full.fill, MAX_BYTES // 4) is None, "Deletes make no room.")
    return full.end()


def writers_are_faster_than_the_news_of_their_writes():
    story = _quiet_story(nodes=3, sync_s=0.0005, latency_s=0.0005)
    full = FullKeyspace(story)
    full.fill(MAX_BYTES * 3 // 4)
    full.start(pause_s=0.0005, atomic_share=0)
    story.faults.cut_links([("node-1", "node-2"), ("node-1", "node-3"), ("node-2", "node-3")], 0.2)
    scheduler.run(0.41)
    full.stop()
    return full.end()


def eviction_is_turned_off_while_a_node_misses_the_metadata():
    story = _quiet_story()
    full = FullKeyspace(story, when_full="evict")
    full.fill(MAX_BYTES)
    story.faults.strike("cut_from_meta", "node-1", 9)
    while attempt(story.admin.set_size, NAME, 0):
        pass
    expect(full.fill(2 * MAX_BYTES) <= full.keys(), f"{EVICTED} any more.")
    return full.end()


@network.without_slow_messages()  # the slow write must reach the disk before the eviction
def eviction_is_turned_off_while_one_waits_for_the_disk():
    story = _quiet_story(nodes=1)
    full = FullKeyspace(story, when_full="evict", shards=1)
    keys = full.fill(MAX_BYTES * 3 // 4)
    sender, machine = Sender(), story.cluster.machines["node-1"]
    machine.disk.slow_s = 3
    slow_write = sender.write(b"slow", b"")
    scheduler.run(0.1)
    for change in {"max_bytes": MAX_BYTES // 5}, {"when_full": "refuse"}:  # `set_size` would wait for the disk
        story.admin._connection.change("set_size", {"keyspace": NAME, **change}, None, dict)
        scheduler.run(0.3)
    assert not slow_write.is_done
    machine.disk.slow_s = 0
    scheduler.run(6)
    expect(keys <= full.keys(), f"{EVICTED} any more.")
    return full.end()


def metadata_from_before_eviction_was_turned_off_returns():
    story = _quiet_story()
    cluster, full = story.cluster, FullKeyspace(story, when_full="evict")
    snapshot = cluster.save_directory("meta")
    story.admin.set_size(NAME, 0)
    keys = full.fill(2 * MAX_BYTES)
    cluster.was_outdated = True
    cluster.replace_directory("meta", snapshot)
    cluster.start("meta")
    scheduler.run(5)
    expect(keys <= full.keys(), f"{EVICTED} any more.")
    cluster.rebuild()
    story.admin.wait_ready(timeout=30, ignore_full=True)
    scheduler.run(2)
    expect(keys <= full.keys(), f"{EVICTED} after a rebuild.")
    return full.end()


def metadata_is_lost_just_after_eviction_was_turned_off():
    story = _quiet_story()
    cluster, full = story.cluster, FullKeyspace(story, when_full="evict")
    story.admin.set_size(NAME, 0)
    cluster.lose_metadata()
    cluster.rebuild()
    story.admin.wait_ready(timeout=30, ignore_full=True)
    expect(full.fill(2 * MAX_BYTES) <= full.keys(), f"{EVICTED} after a rebuild.")
    return full.end()


def backup_of_a_keyspace_that_evicted_is_restored():
    story = _quiet_story()
    admin, full = story.admin, FullKeyspace(story, when_full="evict", shards=1)
    keys = full.fill(MAX_BYTES * 3 // 4)
    admin.create_backup(LOCATION, keyspaces=[NAME])
    admin.set_size(NAME, MAX_BYTES // 2, when_full="refuse")
    admin.restore_backup(LOCATION, keyspace=NAME, replace=True)
    scheduler.run(2)
    expect(keys == full.keys(), f"{EVICTED}, after a restore.")
    expect(isinstance(attempt(full.db.put, "more", "x"), errors.KeyspaceFull), "A restore has removed the limit.")
    restored = admin.restore_backup(LOCATION, keyspace=NAME, as_name="copy")
    expect(f"--max-size {MAX_BYTES} --when-full evict" in restored.remedies[0].text, "A limit was dropped silently.")
    expect(admin.keyspaces()[0].max_bytes is None, "A new keyspace has the limit of its backup.")
    return full.end()


def oldest_key_is_locked_by_a_transaction():
    s = Stage()
    old = s.b + b"old"
    version = s.db.put(old, bytes(1000))
    s.admin.set_size("default", 10_000, when_full="evict")
    # The commit also writes to the shard of `old`. One that is only read would check, and keep no lock (T39).
    commit = s.pause_before_commit(1.5, {s.a: put(b"new"), s.b + b"new": put(b"new")}, {old: version})
    for number in range(20):
        s.db.put(s.b + b"%d" % number, bytes(1000))
    expect(s.db.get(s.b + b"0") is None, "A lock stops the eviction of other keys.")
    expect(commit.is_done or s.db.get(old) is not None, "A key was evicted between its check and the commit.")
    assert not commit.is_done
    commit.wait()
    s.admin.set_size("default", 0)
    return s.end()


def writes_meet_a_full_keyspace():
    s = Stage()
    s.admin.set_size("default", 20_000)
    a, b, session = s.a + b"x", s.b + b"x", rng.randbytes(16)

    def write_once(*, again):
        return s.db.send(Write(0, 0, 0, None, session, 1, PUT, [a], [bytes(9000)], again=again)).wait()

    write_once(again=False)
    s.db.put(a, b"")
    s.db.put(b, bytes(19_000))
    scheduler.run(1.5)  # a node that is still answering an earlier exchange hears of this in the next one
    expect(not isinstance(write_once(again=True), Exception), "The retry of an applied write is refused.")
    growing = s.db.commit({a: put(b"a"), s.c: put(bytes(2000))}).wait()
    expect(isinstance(growing, errors.KeyspaceFull), "A transaction exceeds the maximum.")
    s.expect_values({a: b"", s.c: None})
    s.admin.set_size("default", 10_000)
    expect(s.db.commit({a: put(bytes(18_000)), b: put(b"")}).succeeds, "A transaction that shrinks is refused.")
    expect(s.db.write(a, bytes(17_000)).succeeds, "A put that shrinks is refused.")
    expect(s.db.commit({a: (DELETE, b"", 0), b: (DELETE, b"", 0)}).succeeds, "A delete is refused.")
    s.admin.set_size("default", 0)
    return s.end()


def room_is_made_by_a_transaction():
    """Its part in the shard of `b` is applied only after the answer."""
    s = Stage()
    s.admin.set_size("default", 20_000)
    scheduler.run(1.5)
    for key in (s.a, s.b + b"other", s.c):
        s.db.put(s.b, bytes(15_000))
        scheduler.run(1.5)
        s.faults.ambush(["home.committed"], partial(_delay_next_messages, s.node_of(s.b)))
        assert s.db.commit({s.a: put(b""), s.b: put(b"")}, home=s.a).succeeds
        expect(s.db.write(key, bytes(9000)).succeeds, "A write is refused although there is room.")
        s.db.put(key, b"")
    s.admin.set_size("default", 0)
    return s.end()


def _delay_next_messages(receiver, sender):
    network.delays_s[sender, receiver] = 0.03
    scheduler.after(0.001, network.delays_s.clear)


def room_is_made_on_another_node():
    s = Stage()
    s.admin.set_size("default", 20_000)
    for write in (lambda: s.db.write(s.b, bytes(9000))), (lambda: s.db.commit({s.b: put(bytes(9000))})):
        s.db.put(s.a, bytes(15_000))
        scheduler.run(1.5)
        assert isinstance(write().wait(), errors.KeyspaceFull)
        s.db.put(s.a, b"")
        expect(write().succeeds, "A write is refused although there is room.")
        s.db.put(s.b, b"")
        s.db.put(s.a, bytes(15_000), ttl_ms=200)
        scheduler.run(0.2)
        expect(write().succeeds, "A write is refused although there is room, since a key has expired.")
        s.db.put(s.b, b"")
        scheduler.run(1.5)  # all nodes know of the room before the next round
    s.admin.set_size("default", 0)
    return s.end()


def cache_exceeds_its_maximum_by_a_few_bytes():
    """Such a small change, and the eviction that follows it, reach the other nodes only once a second."""
    s = Stage()
    s.admin.set_size("default", 20_000, when_full="evict")
    with Client(ROUTERS, timeout=10) as db:

        def room():
            return 20_000 - sum(len(key + value) for key, value in db.scan())

        for turn in range(6):
            keys = [b"%b%d%03d" % (rng.choice([s.a, s.b]), turn, number) for number in range(room() // 50)]
            db.put_many({key: bytes(50 - len(key)) for key in keys})
            scheduler.run(2 + rng.random())
            db.put(rng.choice(keys), bytes(100))
            for _ in range(15):
                if room() < 0:
                    scheduler.run(0.1)
            scheduler.run(0.1)  # several nodes may have seen the excess at once
            made = room()
            scheduler.run(2)
            expect(0 < made == room(), f"A cache with {made} free bytes goes on to have {room()}.")
    s.admin.set_size("default", 0)
    return s.end()


def old_size_arrives_after_a_newer_one():
    s = Stage()
    s.admin.set_size("default", 20_000)
    scheduler.run(2.5)
    network.delays_s[s.node_of(s.a), s.node_of(s.b)] = rng.choice([0.2, 0.3])  # an exchange waits for 0.25 s
    s.db.put(s.b, bytes(600))  # its node asks for the other sizes
    scheduler.run(0.03)
    network.delays_s.clear()
    s.db.put(s.a, bytes(15_000))
    scheduler.run(1.5)
    expect(isinstance(s.db.write(s.b, bytes(9000)).wait(), errors.KeyspaceFull), "A node keeps an old size.")
    s.admin.set_size("default", 0)
    return s.end()


@network.without_slow_messages()  # with a late size, two nodes evict for the same excess
def one_batch_is_larger_than_a_cache():
    """Its rows are the last ones of each shard, and no further write is admitted until some of them are gone."""
    full = FullKeyspace(_quiet_story(), cache=True)
    full.db.put_many(full.new_rows(600))
    scheduler.run(2)
    size = sum(len(key) + len(value) for key, value in full.db.scan())
    expect(0.9 * MAX_BYTES < size <= MAX_BYTES, f"A cache stays at {size} bytes.")
    return full.end()


def queue_is_drained_in_a_full_keyspace():
    """Dead letters use up the reserve, leases end, and one take has more leases than the reserve has room for."""
    story = _quiet_story()
    full = FullKeyspace(story)
    with Client(ROUTERS, keyspace=NAME, timeout=10) as db:
        queue = db.queue("jobs", max_attempts=1)
        queue.put_many([b"job"] * 600)
        story.admin.set_size(NAME, MAX_BYTES // 10)
        expect(isinstance(attempt(queue.put, b"more"), errors.KeyspaceFull), "A job exceeds the maximum.")

        def drain():
            for length in [4000] * 5 + [1000] * 4 + [200] * 8:
                queue.take(wait=0).fail("x" * length)
            late, *_ = [queue.take(lease=1, wait=0) for _ in range(10)]
            scheduler.run(1.5)
            late.extend(60)
            late.finish()
            while jobs := queue.take_many(400, wait=2):
                queue.finish_many(jobs)

        expect(attempt(drain) is None, "A full queue cannot be drained.")
        errors_kept = [len(each.error) for each in queue.dead_letters()]
        expect(len(errors_kept) == 17 + 9, "A job is lost, or stays with a worker that has died.")
        expect(4000 in errors_kept, "No dead letter has its error.")
    return full.end()


def cache_holds_a_lock_and_a_queue():
    """They outlast a flood and a restart. Then the queue fills the cache, and is drained above a lower maximum."""
    story = _quiet_story()
    story.admin.create_keyspace(NAME, shards=3)
    story.admin.set_size(NAME, 20_000, cache=True)
    with Client(ROUTERS, keyspace=NAME, timeout=10) as db:
        queue = db.queue("jobs")
        jobs = len(queue.put_many([b"job"] * 10))
        db.lock("lock", ttl=600).acquire()
        for turn in range(40):
            if turn == 20:
                story.faults.strike("kill", rng.choice(story.cluster.topology.keyspaces[NAME].shards).node, 0.3)
                scheduler.run(1)
                story.admin.wait_ready(timeout=30, ignore_full=True)
            db.put_many({f"page:{turn}:{number}": bytes(200) for number in range(10)})
            scheduler.run(0.1)
        expect(db.exists("lock") and db.count(prefix="queue:") == jobs, "A lock or a job was evicted.")
        while not isinstance(outcome := attempt(queue.put, bytes(200)), errors.ShardKVError) and jobs < 200:
            jobs += 1
        expect(isinstance(outcome, errors.KeyspaceFull), f"A cache that is full of jobs answers {outcome!r}.")
        scheduler.run(3)
        size = sum(len(key + value) for key, value in db.scan())
        expect(19_000 < size < 22_000, f"A cache that is full of jobs has {size} bytes.")
        story.admin.set_size(NAME, 10_000)

        def drain():
            taken = [queue.take(lease=600, wait=0) for _ in range(jobs)]  # their leases add bytes
            queue.finish_many(taken)

        expect(attempt(drain) is None, "A cache that is full of jobs cannot be drained.")
    story.admin.drop_keyspace(NAME)
    return story


def messages_are_published_in_full_keyspaces():
    story = _quiet_story()
    full = FullKeyspace(story)
    keys = full.fill(MAX_BYTES * 3 // 4)
    topic, message = full.db.topic("news"), bytes(MAX_BYTES)
    with topic.subscribe() as subscription:
        for when_full in "refuse", "evict":
            story.admin.set_size(NAME, when_full=when_full)
            expect(attempt(topic.publish, message) is None, "A message needs room.")
            expect([each.payload for each in subscription.poll(5)] == [message], "A message is lost.")
    scheduler.run(2)
    expect(keys == full.keys(), "A message has pushed out keys.")
    return full.end()
