"""An operator types a command at the wrong site, or undoes one. Neither costs data, nor lets a version fall."""

from shardkv import InvalidArgument
from tests.simulation.sites import SimulatedSite, Sites, advises, is_refused
from tests.simulation.story import expect
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import Shape

NO_SITE, FALLEN = "No site takes writes.", "A version has fallen."


def _has_stored(s, site):
    s.wait(lambda: (site.location / "ends/all").exists())


def _unrelated(s):
    other = SimulatedSite("other", Shape(nodes=1, replicas=1, shards=1), 20)
    other.db.put("foreign", "x")
    other.follow()
    _has_stored(s, other)
    return other


def _expect_refused(site, source):
    is_refused(InvalidArgument, site.admin.create_standby, source.location, replace=True)
    expect(site.state == "writable", NO_SITE)


def source_is_emptied_to_follow_an_unrelated_cluster():
    s = Sites(is_small=True)
    s.west.follow()
    s.east.other, stored = _unrelated(s), s.east.contents()
    s.east.admin.create_standby(s.east.other.location, replace=True)
    s.east.apply()
    s.wait_current(s.east)
    s.expect_paused(s.west, stored)
    s.west.admin.promote_standby()
    expect(s.west.contents() == stored, "The promoted standby has given up its data.")
    s.east.applier.kill()
    s.east.other = s.west
    scheduler.run(2)
    s.east.admin.create_standby(s.west.location, replace=True)
    s.east.apply()
    s.expect_equal(s.east)
    return s


def emptied_source_is_made_an_ordinary_cluster():
    s = Sites(is_small=True)
    other, stored = _unrelated(s), s.east.contents()
    s.east.admin.create_standby(other.location, replace=True)
    expect(advises(s.east, "`shardkv standby cancel`"), "The status names no way back.")
    expect(s.east.admin.cancel_standby().is_changed, "It was not cancelled.")
    scheduler.run(2)
    s.east.client().put("new", "x")
    expect(other.state == "writable" and not s.east.admin.cancel_standby().is_changed, "It has done more.")
    s.expect_paused(s.west, stored)
    expect(is_refused(InvalidArgument, s.west.admin.cancel_standby), "A complete standby was cancelled.")
    s.west.admin.create_standby(s.east.location, replace=True)
    s.expect_equal(s.west)
    return s


def source_is_emptied_to_follow_its_own_standby_unknowingly():
    """The operator overrides the refusal. The standby's `follow` then starts, and closes a circle."""
    s = _with_old_restore_points_of_the_standby()
    stored = s.east.contents()
    s.east.admin.create_standby(s.west.location, replace=True, accept_no_writable_site=True)
    s.east.apply()
    s.expect_paused(s.west, stored)
    s.west.follow()
    s.expect_paused(s.west, stored)
    return s


def _with_old_restore_points_of_the_standby():
    s = Sites(is_small=True, applies=False)
    s.west.admin.cancel_standby()
    s.west.follow()
    _has_stored(s, s.west)
    s.west.follower.kill()
    s.west.admin.create_standby(s.east.location)
    s.west.apply()
    s.wait_current(s.west)
    return s


def source_is_told_to_follow_old_restore_points_of_its_standby():
    s = _with_old_restore_points_of_the_standby()
    _expect_refused(s.east, s.west)
    return s


def source_is_told_to_follow_a_standby_of_its_rehearsal():
    s = Sites(is_small=True)
    s.west.admin.promote_standby(rehearsal=True)
    s.west.follow()
    north = s.add_north(s.west)
    north.follow()
    _has_stored(s, north)
    _expect_refused(s.east, north)
    north.admin.promote_standby()
    scheduler.run(3)
    _expect_refused(s.east, north)
    return s


def standby_follows_its_source_to_a_successor():
    s = Sites(is_small=True)
    north = s.add_north(s.east)
    north.follow()
    north.admin.promote_standby(without_location=True)
    north.client().put("later", "x")
    scheduler.run(3)
    s.east.admin.create_standby(north.location, replace=True)
    s.east.other = north
    s.east.apply()
    s.expect_equal(s.east), s.expect_equal(s.west)
    return s


def old_restore_points_give_no_advice_after_a_switch():
    s = Sites(is_small=True)
    s.prepare_switch()
    s.west.follower.kill()
    try:
        s.east.admin.create_standby(s.west.location, replace=True)
    except InvalidArgument as error:
        expect("on the other cluster" not in error.hint, "Old restore points have given advice.")
    expect(s.east.state == "writable", NO_SITE)
    return s


def _version(site):
    with site.client() as db:
        return db.put("fence", "x")


def promotion_is_undone_after_it_has_issued_versions():
    s = Sites(is_small=True)
    s.west.admin.promote_standby()
    s.wait(lambda: s.east.state == "superseded")
    issued = _version(s.west)
    s.east.admin.promote_standby(accept_two_writable_sites=True)
    expect(_version(s.east) > issued, FALLEN)
    return s


def promotion_is_undone_before_it_stops_its_source():
    s = Sites(is_small=True)
    s.west.admin.promote_standby(without_location=True)
    issued = _version(s.west)
    s.west.admin.create_standby(s.east.location, replace=True)
    scheduler.run(3)
    expect(_version(s.east) > issued, FALLEN)
    return s


def reopened_source_is_stopped_after_all():
    s = Sites(is_small=True)
    s.west.admin.promote_standby()
    s.wait(lambda: s.east.state == "superseded")
    s.east.admin.promote_standby(accept_two_writable_sites=True)
    issued = _version(s.east)
    scheduler.run(6)
    s.east.admin.stop_writes()
    scheduler.run(4)
    expect(_version(s.west) > issued, FALLEN)
    return s


def second_standby_is_promoted_after_the_first():
    s = Sites(is_small=True)
    north = s.add_north(s.east)
    s.east.lose()
    s.west.admin.promote_standby()
    issued = max(_version(s.west) for _ in range(3))
    s.west.lose()
    north.admin.promote_standby()
    expect(_version(north) > issued, FALLEN)
    return s
