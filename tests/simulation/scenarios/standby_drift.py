"""Ways in which a standby could differ from its source unnoticed, or stop it without taking its place."""

import dataclasses
from contextlib import suppress
from unittest.mock import patch

from shardkv import DiskFull, InvalidArgument, ReadOnly, TryAgain
from shardkv.backup.following import follow
from shardkv.standby import copies, writer
from tests.simulation.sites import Sites, new_keyspace
from tests.simulation.story import expect
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng

KEYS = [b"%c-%d" % (letter, number) for letter in b"5gpx" for number in range(8)]


def _expect_users(site, *names):
    found = [user.name for user in site.admin.users()]
    expect(found == [*names], f"The standby has the wrong users: {found}")


def applier_has_more_keyspaces_than_clients():
    s = Sites()
    clients = [s.east.db, new_keyspace(s.east, "second")]
    s.wait(lambda: "second" in s.west.cluster.topology.keyspaces)
    with patch.object(writer, "CLIENTS_MAX", 1):
        for number in range(3):
            for db in clients:
                db.put("key", str(number))
            s.expect_equal(s.west)
    return s


def ranges_are_dropped_beside_splits_and_merges():
    """The keyspace is also deleted and created again, with other shards."""
    s = Sites()
    admin = s.east.admin
    for partition in rng.sample(["hash", "range"], 2):
        db = new_keyspace(s.east, "busy", shards=4, partition=partition)
        jobs = []
        for _ in range(20):
            db.put_many({key: rng.randbytes(4) for key in rng.sample(KEYS, 6)}, ttl=rng.choice([None, 1, 1000]))
            db.delete(rng.choice(KEYS))
            with suppress(InvalidArgument, TryAgain):
                jobs += _disturb(s)
            scheduler.run(rng.choice([0.01, 0.05, 0.6]))
        for job in jobs:
            while not admin.job(job.id).ended:
                scheduler.run(0.2)
        scheduler.run(3)
        s.expect_equal(s.west)
        admin.restore_backup(s.east.location, at="latest", keyspace="busy", as_name="restored")
        found = s.east.contents()
        expect(found["restored"] == found["busy"], "A moment is wrong about a drop.")
        admin.drop_keyspace("restored")
        admin.drop_keyspace("busy")
    return s


def _disturb(s):
    """Return the jobs that it has started."""
    admin = s.east.admin
    shards = [shard.id for shard in s.east.cluster.topology.keyspaces["busy"].shards]
    at = rng.randrange(len(shards))
    match rng.choice(["drop", "drop", "split", "merge", "follow", "compact", "nothing"]):
        case "drop":
            return [admin.drop_range("busy", *sorted(rng.sample(KEYS[::5], 2)))]
        case "split":
            return [admin.split_shard(shards[at])]
        case "merge" if at:
            return [admin.merge_shards(shards[at - 1], shards[at])]
        case "follow":
            s.east.follower.kill()
            s.east.follow()
        case "compact":
            admin.compact()
    return []


def users_are_removed_while_a_site_is_no_standby():
    s = Sites()
    s.west.admin.add_user("local")
    for name in ("first", "second"):
        s.east.admin.add_user(name)
    s.wait_current(s.west)
    s.west.admin.promote_standby(rehearsal=True)
    s.east.admin.remove_user("first")
    scheduler.run(1.5)
    s.west.admin.create_standby(s.east.location, replace=True)
    s.wait_current(s.west)
    _expect_users(s.west, "local", "second")
    s.west.admin.promote_standby()
    s.west.admin.remove_user("second")
    s.prepare_switch()
    s.east.admin.create_standby(s.west.location, replace=True)
    s.wait_current(s.east)
    _expect_users(s.east, "local")
    return s


def promotion_is_undone_before_the_source_hears_of_it():
    s = Sites()
    s.east.follower.kill()
    s.west.admin.promote_standby()
    s.west.admin.create_standby(s.east.location, replace=True, accept_no_writable_site=True)
    s.east.follow()
    s.wait_current(s.west)
    expect(s.east.state == "writable", "An old record has stopped the source.")
    return s


def stopped_source_is_told_to_follow_its_own_standby():
    """Its status advises that after a promotion, also if that was killed before it opened the standby."""
    s = Sites()
    s.prepare_switch()
    with patch("shardkv.standby.promotion.open_standby", side_effect=ReadOnly("Killed.")), suppress(ReadOnly):
        s.west.admin.promote_standby()
    s.wait(lambda: s.east.state == "superseded")
    with suppress(InvalidArgument):
        s.east.admin.create_standby(s.west.location, replace=True)
    expect(s.east.state == "superseded", "Each site is a standby of the other.")
    return s


def clock_of_follow_was_a_day_ahead():
    def early_snapshot(*arguments, real=follow.take_snapshot, **options):
        snapshot = real(*arguments, **options)
        return dataclasses.replace(snapshot, taken_ms=snapshot.taken_ms + 86_400_000)

    s = Sites()
    s.east.admin.add_user("leaves")
    with patch.object(follow, "take_snapshot", early_snapshot):
        scheduler.run(2)
    s.east.admin.remove_user("leaves")
    new_keyspace(s.east, "new").put("key", "x")
    scheduler.run(4)
    _expect_users(s.west)
    s.expect_equal(s.west)
    return s


def standby_has_no_room_for_a_new_keyspace():
    s = Sites()
    with patch.object(copies, "restore_choice", side_effect=DiskFull("No room.")):
        new_keyspace(s.east, "new").put("key", "x")
        scheduler.run(8)
        age_s = scheduler.wall() - s.west.admin.status().site.taken_ms / 1000
        expect(age_s > 5, "The status hides the lag.")
    s.expect_equal(s.west)
    return s
