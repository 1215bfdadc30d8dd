"""What a standby says about its data, and how it takes over with wrong clocks, late objects, and nodes that fail."""

from contextlib import suppress
from unittest.mock import patch

from shardkv import DiskFull, InvalidArgument, ShardKVError
from shardkv.backup.following import follow
from shardkv.standby import copies
from tests.simulation.sites import SimulatedSite, Sites, advises, is_refused, new_keyspace
from tests.simulation.story import FOREVER_S, expect
from tests.simulation.three_sites.world import LateLocations
from tests.simulation.world import network, scheduler
from tests.simulation.world.cluster import Shape

TOO_LOW = "The age is too low."


def _expect_age(standby, since):
    """`since`: when the source took a write that the standby lacks."""
    age_ms = standby.admin.status().site.age_ms
    expect(age_ms is not None, "The age is unknown.")
    expect(age_ms is None or age_ms / 1000 > scheduler.peek() - since - 5, TOO_LOW)


def _copies(site):
    return sum(text.startswith("Copying") for text in site.reports)


def follow_stops_with_its_clock_ahead():
    s = Sites(is_small=True)
    s.east.follower.clock.offset_s = 3600
    scheduler.run(3)
    expect(s.west.admin.status().site.age_ms < 3000, "The age of a current standby is too high.")
    s.east.follower.kill()
    stopped_at = scheduler.peek()
    scheduler.run(15)
    _expect_age(s.west, stopped_at)
    s.west.applier.kill()
    s.west.apply()
    scheduler.run(15)
    status = s.west.admin.status()
    expect(status.site.age_ms is None and advises(s.west, "is unknown"), TOO_LOW)
    return s


def clock_of_the_standby_steps_back_after_its_applier_has_died():
    s = Sites(is_small=True)
    scheduler.run(2)
    s.west.applier.kill()
    scheduler.run(20)
    for machine in s.west.cluster.machines.values():
        machine.clock.offset_s = -20
    expect(s.west.admin.status().site.age_ms is None, TOO_LOW)
    return s


def new_keyspace_waits_for_its_backup():
    s = Sites(is_small=True)
    scheduler.run(2)
    with patch.object(follow.BackupFollower, "_start_series", lambda follower: None):
        new_keyspace(s.east, "loaded").put("key", "x")
        created_at = scheduler.peek()
        scheduler.run(12)
        _expect_age(s.west, created_at)
    s.expect_equal(s.west)
    return s


def source_of_a_standby_stops_following_its_own_source():
    s = Sites(is_small=True)
    s.west.follow()
    north = s.add_north(s.west)
    s.east.follower.clock.offset_s = 3600
    scheduler.run(4)
    s.east.follower.kill()
    stopped_at = scheduler.peek()
    scheduler.run(15)
    _expect_age(north, stopped_at)
    s.east.follow()
    new_keyspace(s.east, "second")
    s.wait(lambda: "second" in north.cluster.topology.keyspaces)
    state_at = copies._state_at
    with patch.object(
        copies, "_state_at", lambda saved, name, point: state_at(saved, name, point) if name == "second" else None
    ):
        s.west.admin.create_standby(s.east.location, replace=True)
        scheduler.run(8)
    expect(north.contents().get("default"), "A standby has given up its only copy.")
    return s


def keyspace_is_dropped_while_the_clock_of_follow_is_ahead():
    s = Sites(is_small=True)
    s.west.applier.kill()
    new_keyspace(s.east, "scratch")
    s.east.follower.clock.offset_s = 3600
    scheduler.run(4)
    s.east.admin.drop_keyspace("scratch")
    scheduler.run(2)
    s.east.follower.clock.offset_s = 0
    new_keyspace(s.east, "new").put("key", "x")
    scheduler.run(4)
    s.east.follower.kill()
    s.west.admin.promote_standby()
    expect(s.west.contents() == s.east.contents(), "The standby differs from its source.")
    return s


def _boot_with_a_wrong_clock(site):
    for offset_s in (3600, 0):
        for name in site.cluster.nodes:
            site.cluster.machines[name].clock.offset_s = offset_s
        site.db.ttl("session")
        scheduler.run(1.5)


def clock_of_the_standby_was_ahead():
    """The key with a TTL has come with the first copy."""
    s = Sites(is_small=True, applies=False)
    s.east.db.put("session", "x", ttl=1800)
    scheduler.run(1)
    s.west.apply()
    s.prepare_switch()
    s.wait_current(s.west)
    _boot_with_a_wrong_clock(s.west)
    scheduler.run(6)
    expect(advises(s.west, "expiry clock was"), "The status hides lost keys.")
    is_refused(InvalidArgument, s.west.admin.switch_standby, s.east.admin)
    expect(s.east.state == "writable", "A switch has lost a key.")
    if not scheduler.findings:
        warnings = s.west.admin.promote_standby(rehearsal=True).warnings
        expect(any("expiry clock" in each for each in warnings), "A promotion hides lost keys.")
        expect(s.add_north(s.east).db.get("session"), "The advice does not bring the key back.")
    return s


def clock_of_the_standby_is_ahead_during_a_switch():
    """Its own wall clock agrees, so only the source's nodes show it. Without a TTL, nothing is lost."""
    s = Sites(is_small=True)
    s.prepare_switch()
    for machine in s.west.cluster.machines.values():
        machine.clock.offset_s = 30
    s.east.db.put("lasting", "x", ttl=10_000)
    scheduler.run(6)
    expect(not s.west.admin.check_standby(s.east.admin).problems, "A harmless clock counts as a problem.")
    s.east.db.put("session", "x", ttl=25)
    s.wait_current(s.west)
    is_refused(InvalidArgument, s.west.admin.switch_standby, s.east.admin)
    expect(s.east.state == "writable", "A switch has lost a key.")
    return s


def objects_arrive_late_and_in_any_order():
    s = Sites(is_small=True)
    late = LateLocations()
    late.is_late = True
    s.keep_transferring()
    s.keep_checking(s.west)
    db = new_keyspace(s.east, "new")
    for number in range(50):
        db.put(f"key:{number}", "x")
        scheduler.run(0.4)
    expect(scheduler.wall() - s.west.admin.status().site.taken_ms / 1000 < 12, "The standby stands still.")
    expect(sum("'default'" in text for text in s.west.reports if text.startswith("Copying")) == 1, "It copies again.")
    s.stop_programs()
    s.east.lose()
    s.west.applier.kill()
    result = s.west.admin.promote_standby()
    expect(scheduler.wall() - result.taken_ms / 1000 < 20, "The standby stands still.")
    s.check_snapshot(s.west.db)
    return s


@network.without_slow_messages()
def object_never_arrives():
    s = Sites(is_small=True)
    s.west.applier.kill()
    for number in range(3):
        s.east.db.put(f"key:{number}", "x")
        scheduler.run(1.2)
    sorted(s.east.location.glob("changes/*/*"))[-2].unlink()
    s.east.follower.kill()
    result = s.west.admin.promote_standby(rehearsal=True)
    found = [key for key, _ in s.west.db.scan(prefix="key:")]
    expect(found == [b"key:0"] and any("not reached" in each for each in result.warnings), "It hides a gap.")
    s.west.admin.create_standby(s.east.location, replace=True)
    s.east.follow()
    s.west.apply()
    scheduler.run(70)  # `follow` notices the gap, and starts over
    s.expect_equal(s.west)
    return s


def standby_gets_a_keyspace_while_a_node_is_down():
    s = Sites(is_small=True, nodes=3, replicas=3)
    s.west.faults.kill(s.west.cluster.nodes[0], FOREVER_S)
    scheduler.run(8)
    s.west.applier.kill()
    new_keyspace(s.east, "new").put("key", "x")
    scheduler.run(3)
    s.east.lose()
    with suppress(ShardKVError):
        s.west.admin.promote_standby()
    expect(s.west.state == "writable" and s.west.client("new").get("key"), "It cannot take over with all data.")
    if not scheduler.findings:
        s.west.come_back()
        shards = s.west.cluster.topology.keyspaces["new"].shards
        scheduler.run(30, lambda: len(s.west.cluster.topology.shards[shards[0].id].isr) == 3)
        expect(len(s.west.cluster.topology.shards[shards[0].id].isr) == 3, "A keyspace keeps too few replicas.")
    return s


def disks_of_the_standby_are_full():
    s = Sites(is_small=True)
    disks = [s.west.cluster.machines[name].disk for name in s.west.cluster.nodes]
    for disk in disks:
        disk.room = 20_000
    s.east.db.put("key", "x")
    scheduler.run(8)
    texts = [*s.west.admin.status().advice, s.west.reports[-1]]
    try:
        with network.without_slow_messages():  # the last attempt has too little time for one
            s.west.admin.promote_standby()
    except DiskFull as error:
        texts.append(str(error))
    is_useless = [text for text in texts if "elete keys" in text or "--without-location" in text]
    expect(len(texts) >= 3 and not is_useless, f"The advice does not work on a standby: {texts}")
    expect("room" in [each.subject for each in s.west.admin.check_standby().problems], "The check hides a full disk.")
    for disk in disks:
        disk.room = None
    scheduler.run(3)
    s.west.admin.promote_standby()
    expect(s.west.db.get("key"), "It cannot take over with all data.")
    return s


def source_is_lost_during_a_rehearsal():
    s = Sites(is_small=True)
    s.west.admin.promote_standby(rehearsal=True)
    s.west.db.put_many({"tested": "west", "shared": "west"})
    new_keyspace(s.west, "of-test").put("key", "x")
    s.east.db.put_many({"later": "east", "shared": "east"})
    new_keyspace(s.east, "new").put("key", "x")
    scheduler.run(3)
    s.east.follower.kill()
    expect(is_refused(InvalidArgument, s.west.admin.promote_standby), "A rehearsal has become real unasked.")
    if not scheduler.findings:
        s.west.admin.promote_standby(accept_rehearsal_writes=True)
        found = s.west.contents()
        values = [found["default"].get(key) for key in (b"tested", b"shared", b"later")]
        is_whole = values == [b"west", b"east", b"east"] and found.get("new") and found.get("of-test")
        expect(is_whole, "It cannot take over with all data.")
        s.east.follow()
        scheduler.run(2)
        expect(s.east.state == "superseded", "Both sites take writes.")
    return s


def rebuilt_site_reuses_its_location():
    s = Sites(is_small=True)
    s.west.follow()
    s.east.lose()
    s.west.admin.promote_standby()
    rebuilt = s.add_north(s.west)
    rebuilt.location = s.east.location
    rebuilt.follow()
    scheduler.run(3)
    third = SimulatedSite("third", Shape(nodes=1, replicas=1), 30)
    expect(third.admin.create_standby(s.east.location) == rebuilt.id, "A standby follows a lost cluster.")
    chosen = third.admin.create_standby(s.east.location, replace=True, source_id=s.east.id)
    expect(chosen == s.east.id, "The choice of a source is ignored.")
    return s


def source_of_a_standby_rehearses():
    s = Sites(is_small=True)
    s.west.follow()
    north = s.add_north(s.west)
    s.west.admin.promote_standby(rehearsal=True)
    s.west.db.put("tested", "x")
    started_at = scheduler.peek()
    scheduler.run(10)
    expect(north.db.get("tested") is None, "A standby has the writes of a test.")
    _expect_age(north, started_at)
    north.follow()
    s.wait(lambda: (north.location / "ends/all").exists())
    expect(is_refused(ShardKVError, north.admin.switch_standby, s.west.admin), "A switch has lost a key.")
    north.admin.promote_standby()
    scheduler.run(2)
    expect(s.east.state == "superseded", "Both sites take writes.")
    return s


def record_of_the_ends_goes_back_for_a_moment():
    s = Sites(is_small=True)
    s.east.follower.clock.offset_s = 3600
    scheduler.run(2)
    ends = s.east.location / "ends/all"
    earlier = ends.read_bytes()
    scheduler.run(2)
    s.east.follower.kill()
    stopped_at, last = scheduler.peek(), ends.read_bytes()
    scheduler.run(12)
    for record in (earlier, last):
        ends.write_bytes(record)
        scheduler.run(1.5)
    _expect_age(s.west, stopped_at)
    return s


def clock_of_follow_is_corrected_while_nothing_is_written():
    s = Sites(is_small=True)
    for offset_s in (3600, 0):
        s.east.follower.clock.offset_s = offset_s
        scheduler.run(8)
    expect(s.west.admin.status().site.age_ms < 3000, "The age of a current standby is too high.")
    return s
