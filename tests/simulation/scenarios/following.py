"""`backup follow` and its restores meet what F1 to F7 protect them from."""

from types import SimpleNamespace

from shardkv import Client
from shardkv.backup import list_backups, list_periods
from shardkv.backup.background import BackgroundCall
from shardkv.backup.restoring.diff_restore import wait_usable
from shardkv.backup.times import format_time
from tests.simulation.stage import Sender, Stage, put
from tests.simulation.story import Story, expect
from tests.simulation.workloads.following import CHECKED, FOLLOWED, PREFIXES
from tests.simulation.workloads.operations import attempt
from tests.simulation.world import network, scheduler, seams
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import rng, run


def _restored(s, ms, *keys, keyspace="default"):
    s.admin.restore_backup(FOLLOWED, at=format_time(ms), keyspace=keyspace, as_name=CHECKED, replicas=1)
    with Client(ROUTERS, keyspace=CHECKED) as db:
        wait_usable(db, 5)
        values = [*db.get_many(keys).values()]
    s.admin.drop_keyspace(CHECKED)
    return values


def writes_come_during_the_first_backup():
    s = Stage()
    following = s.story.operations.following
    s.faults.ambush(["backup.dump"], lambda node: (s.db.write(s.a, b"1"), s.faults.pause(node, 0.3)))
    following.run(1)
    expect(_restored(s, max(following.moments), s.a) == [b"1"], "A moment lacks a write.")
    return s.end()


@network.without_slow_messages()  # the restore point must come before the transaction
def transaction_comes_between_a_restore_point_and_its_changes():
    """The changes of `a` are read before it, and those of `b` after it."""
    s = Stage()
    following, writer = s.story.operations.following, Sender(s.node_of(s.a))
    following.run(0.1)
    s.db.put(s.a + b"early", b"1")

    def delay(node):
        s.faults.cut_links([(router, s.node_of(s.b)) for router in ("router-1", "router-2")], 0.4)
        scheduler.after(0.2, lambda: writer.commit({s.a: put(b"1"), s.b: put(b"1")}, route=s.route_of(s.a)))

    s.faults.ambush(["backup.resumed"], delay)
    before = len(following.moments)
    following.run(0.1)
    early, *halves = _restored(s, [*following.moments][before], s.a + b"early", s.a, s.b)
    expect(early == b"1", "A moment lacks a write.")
    expect(halves == [None, None], f"A moment has rows from after its restore point: {halves}")
    return s.end()


def restore_point_comes_between_commit_and_finish():
    s = Stage()
    following = s.story.operations.following
    following.run(0.1)
    s.commit_without_finish(0.3, {s.a: put(b"1"), s.b: put(b"1")})
    before = len(following.moments)
    following.run(0.1)
    expect(_restored(s, [*following.moments][before], s.a, s.b) == [b"1", b"1"], "A moment has half a transaction.")
    return s.end()


def backup_is_taken_while_follow_is_down():
    """Some changes are stored after the backup that they precede, and others are pruned."""
    s = Stage()
    following = s.story.operations.following
    for number in range(3):
        s.db.put(s.a, b"%d" % number), s.db.put(s.b + b"%d" % number, b"x")
        following.run(0.5)
        s.db.put(s.c + b"%d" % number, b"x")
        following.back_up(keep=1)
    for key in (s.a, s.b):
        s.db.put(key, b"3")
        following.run(0.1)
    keys = [prefix + b"%d" % number for prefix in (s.b, s.c) for number in range(3)]
    expect(_restored(s, max(following.moments), s.a, *keys) == [b"3", *[b"x"] * 6], "A moment lacks a write.")
    expect([each.id[:6] for each in list_backups(FOLLOWED)] == ["000004"], "It has started over.")
    return s.end()


def keyspace_is_replaced_while_follow_is_down():
    s = Stage()
    following = s.story.operations.following
    scheduler.after(0.7, s.db.write, s.a, b"1")
    following.run(1)
    s.story.operations.restore_backup("default", moment_ms=min(following.moments))
    s.db.put(s.a + b"later", b"1")
    following.run(1)
    expect(_restored(s, max(following.moments), s.a) == [None], "A moment has a write that was replaced.")
    return s.end()


def idle_times_are_restored():
    s = Stage()
    following = s.story.operations.following
    scheduler.after(8, s.db.write, s.a, b"1")
    following.run(16)
    expect(len([*FOLLOWED.glob("changes/*/*")]) <= 6, "An idle `follow` stores objects.")
    first, last = min(following.moments), max(following.moments)
    expect(_restored(s, first + 7000, s.a) == [None], "A moment has a later write.")
    expect(_restored(s, last - 100, s.a) == [b"1"], "A moment lacks a write.")
    run(10)
    following.run(0.1)
    expect(len(list_periods(FOLLOWED)) == 1, "An outage without writes has left a gap.")
    return s.end()


def key_expires_before_a_long_idle_time():
    """The expiry moves the cursor, but no version. The stored cursor must not be left to expire."""
    s = Stage()
    reports = []
    scheduler.after(1, s.db.write, s.a, b"1", 6000)
    for seconds in (80, 0.1):
        end = scheduler.peek() + seconds
        stop = SimpleNamespace(is_set=lambda end=end: scheduler.peek() >= end)
        s.admin.follow_backup(FOLLOWED, every=4, keep=10, stop=stop, on_progress=reports.append)
    expect(not any("Starting over" in each.warning for each in reports), "It has started over.")
    return s.end()


def _follow_in_a_thread(s, seconds):
    """Follow all keyspaces, while the story continues. Return the reports, and a function that waits for the end."""
    reports, end = [], scheduler.peek() + seconds
    stop = SimpleNamespace(is_set=lambda: scheduler.peek() >= end)
    job = BackgroundCall(lambda: s.admin.follow_backup(FOLLOWED, every=0.4, stop=stop, on_progress=reports.append))
    expect(run(5, lambda: any(each.stored_ms for each in reports)), "It stores nothing.")
    return reports, job.result


def _keyspace_on(s, name, node):
    s.admin.create_keyspace(name, shards=1, replicas=1)
    [shard] = s.admin.shards(name)
    if shard.node != node:
        s.admin.wait_job(s.admin.move_shard(shard.id, node).id)


def keyspace_is_unavailable_and_another_is_created():
    s = Stage()
    _keyspace_on(s, "shop", s.node_of(s.a))
    reports, wait = _follow_in_a_thread(s, 25)
    s.faults.kill(s.node_of(s.b), 30)
    run(2)
    for number in range(4):  # some are placed on the node that is down
        attempt(lambda number=number: s.admin.create_keyspace(f"new-{number}", shards=1, replicas=1))
    new = next(f"new-{n}" for n in range(4) if s.admin.shards(f"new-{n}")[0].node != s.node_of(s.b))
    with Client(ROUTERS, keyspace="shop") as db:
        db.put(b"order", b"1")
    wait()
    periods = list_periods(FOLLOWED)
    shop = [each for each in periods if "shop" in each.keyspaces]
    expect(len(shop) == 1 and shop[0].to_ms - shop[0].from_ms > 22_000, "An available keyspace has a gap.")
    starts_ms = [each.from_ms for each in periods if new in each.keyspaces]
    expect(starts_ms and starts_ms[0] < shop[0].from_ms + 22_000, "A new keyspace is not followed.")
    expect("default" in list_backups(FOLLOWED)[-1].omitted, "A backup does not say what it lacks.")
    expect(any("'default'" in each.problem for each in reports), "It does not say which keyspace is behind.")
    expect("default" in s.admin.status().followed.behind, "The status does not say which keyspace is behind.")
    run(15)
    expect(_restored(s, shop[0].to_ms, b"order", keyspace="shop") == [b"1"], "A moment lacks a write.")
    return s.end()


def barriers_of_follow_time_out():
    """One node pins too late, again and again. The other one holds its writes each time."""
    s = Stage()
    reports, wait = _follow_in_a_thread(s, 20)
    slow, barriers = s.node_of(s.b), []

    def delay(step):
        if step == "backup.pinned" and scheduler.current().name == slow:
            barriers.append(scheduler.peek())
            scheduler.block(0.7)  # the hold grows to 0.6 s

    seams.on_failpoint.append(delay)
    held_s, end = 0, scheduler.peek() + 18
    while (started := scheduler.peek()) < end:
        s.db.put(s.a, b"1")
        took_s = scheduler.peek() - started
        if (
            took_s > 0.2 and barriers and started < barriers[-1] + 0.7
        ):  # between two barriers, a put may meet a slow disk
            held_s += took_s
        run(0.05)
    seams.on_failpoint.remove(delay)
    wait()
    expect(1 < held_s < 2.5, f"Barriers have held up writes for {held_s:.1f} of 18 s.")
    expect(any("the next one waits" in each.problem for each in reports), "It does not say that it backs off.")
    return s.end()


def prefix_is_put_back():
    s = Stage()
    following, keys = s.story.operations.following, [s.a + b"old", s.a + b"new", s.b]
    s.db.put(keys[0], b"1")
    following.run(0.1)
    for key in keys:
        s.db.put(key, b"2")
    s.admin.restore_backup(FOLLOWED, at=format_time(max(following.moments)), prefix=s.a)
    s.expect_values(dict(zip(keys, [b"1", None, b"2"], strict=True)), "The wrong keys went back")
    return s.end()


def follow_runs_through_changes_and_failures():
    story = Story(Shape(shards=2, replicas=rng.choice([1, 3]), partition=rng.choice(["hash", "range"])), calls_s=10)
    following = story.operations.following
    following.run(1)
    for operation in ("split_shard", "move_shard", "merge_shards"):
        story.operate(operation)
        scheduler.after(rng.uniform(0, 1), story.faults.kill, rng.choice(story.cluster.nodes), 0.5)
        following.run(2)
        run(0.5)
    expect(len(list_backups(FOLLOWED)) == 1, "It has started over.")
    expect(following.listed() == [*following.moments], "A stored moment is not listed.")
    return story


def _put_back_despite(s, harm, on_progress=None):
    """Call `harm` with the temporary keyspace before it is read. No live key may suffer, and a second run works."""
    keys, harmed = [s.a + b"%d" % number for number in range(3)], []
    for key in keys:
        s.db.put(key, b"1")
    s.admin.create_backup(FOLLOWED)
    s.db.put(keys[0], b"2")

    def client(name, real=s.admin._backup_client):
        if name.startswith("restore-") and not harmed:
            harmed.append(name)
            with real(name) as db:
                wait_usable(db, 5)
                harm(db, s.cluster.topology.keyspaces[name].shard_for(s.a))
        return real(name)

    def restore():
        s.admin.restore_backup(FOLLOWED, prefix=s.a, on_progress=on_progress)

    s.admin._backup_client = client
    error = attempt(restore)
    assert harmed
    s.expect_values(dict.fromkeys(keys[1:], b"1"), "A live key has suffered")
    if error is not None:
        s.expect_values({keys[0]: b"2"}, "A refused restore has written")
        restore()
    s.expect_values(dict.fromkeys(keys, b"1"), "The wrong keys went back")
    expect([each.name for each in s.admin.keyspaces()] == ["default"], "A temporary keyspace is left.")
    return error


def _other_node(s, shard):
    return next(name for name in s.cluster.nodes if name != shard.node)


def scratch_loses_a_shard():
    def lose(db, shard):
        s.faults.lose_disk(shard.node, 0.1)
        run(3)
        s.story.operations.recover([shard.node])
        run(3)

    s = Stage(replicas=3)
    _put_back_despite(s, lose)
    return s.end()


def scratch_is_written_to():
    s = Stage()
    _put_back_despite(s, lambda db, shard: (db.delete(s.a + b"1"), db.put(s.a + b"2", b"other")))
    return s.end()


def scratch_is_written_to_and_moved():
    def harm(db, shard):
        db.delete(s.a + b"1")
        s.admin.wait_job(s.admin.move_shard(shard.id, _other_node(s, shard)).id)

    s = Stage()
    _put_back_despite(s, harm)
    return s.end()


def scratch_is_written_to_and_its_directory_put_back():
    copies = []

    def harm(db, shard):
        copies.append((shard.node, s.cluster.save_directory(shard.node)))
        db.delete(s.a + b"1")

    def hide(progress):
        if progress.phase == "comparing" and copies:
            node, directory = copies.pop()
            s.cluster.copies.lose(node, whole_disk=False)
            s.cluster.replace_directory(node, directory)
            s.faults.kill(node, 0.1)
            run(3)

    s = Stage()
    _put_back_despite(s, harm, hide)
    return s.end()


def scratch_is_replaced():
    def harm(db, shard):
        s.admin.drop_keyspace(db.keyspace)
        s.admin.create_keyspace(db.keyspace, shards=1)

    s = Stage()
    _put_back_despite(s, harm)
    return s.end()


def scratch_is_moved_split_and_merged():
    def change(db, shard):
        s.admin.wait_job(s.admin.move_shard(shard.id, _other_node(s, shard)).id)
        s.admin.wait_job(s.admin.split_shard(shard.id).id)
        left, right, *_ = s.admin.shards(db.keyspace)
        s.admin.wait_job(s.admin.merge_shards(left.id, right.id).id)

    s = Stage()
    expect(_put_back_despite(s, change) is None, "A restore of a prefix fails although no row was lost.")
    return s.end()


def shard_fails_after_a_restore_point_while_others_are_written_to():
    """Their changes must not count as progress, or `follow` would neither report the failure nor stop."""
    s = Stage()
    following, writer = s.story.operations.following, Sender(s.node_of(s.a))
    following.run(0.1)
    links = [(router, s.node_of(s.b)) for router in ("router-1", "router-2")]
    s.faults.ambush(["backup.resumed"], lambda node: s.faults.cut_links(links, 40))
    for second in range(40):
        scheduler.after(second, lambda: writer.commit({s.a: put(b"1")}, route=s.route_of(s.a)))
    started = scheduler.peek()
    following.run(0.1)
    expect(scheduler.peek() < started + 35, "It waits for a shard without end.")
    return s.end()


def prefixes_are_put_back_through_faults():
    story = Story(Shape(shards=2, replicas=rng.choice([1, 3]), partition=rng.choice(["hash", "range"])), calls_s=10)
    operations, kinds = story.operations, ["kill", "power_loss", "pause", "cut_from_meta", "kill_meta", "lose_disk"]
    run(1)
    operations.following.run(1)
    for _ in range(3):
        fault = rng.choice(kinds), rng.choice(story.cluster.nodes), 0.5
        scheduler.after(rng.uniform(0, 0.6), story.faults.strike, *fault)
        operations.last_restore = rng.choice([*operations.following.moments]), "default", None, rng.choice(PREFIXES)
        story.operate("restore_again")
        run(2)
        story.operate("recover")
    return story
