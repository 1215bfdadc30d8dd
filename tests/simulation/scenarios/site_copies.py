"""A source is put back to a snapshot, or rebuilt by a restore. Its id and its versions then prove nothing."""

import shutil

from tests.simulation.sites import SimulatedSite, Sites, check_sum, new_keyspace
from tests.simulation.story import expect
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import Shape

BOTH = "Both sites take writes."


def _write(site, prefix, count):
    with site.client() as db:
        for number in range(count):
            db.put(f"{{one}}{prefix}:{number}", "x")


def _series(site):
    return sorted(path.name for path in (site.location / "changes").iterdir())


def _put_back_under_a_standby(s, snapshot, *, stops_follow):
    _write(s.east, "undone", 4)
    new_keyspace(s.east, "undone").put("key", "x")
    s.expect_equal(s.west)
    stored, series = s.west.contents(), _series(s.east)
    s.east.follower.kill() if stops_follow else s.east.follower.pause()
    s.east.put_back(snapshot)
    _write(s.east, "new", 8)
    s.east.follow() if stops_follow else s.east.follower.resume()
    scheduler.run(3)
    s.expect_paused(s.west, stored)
    expect(_series(s.east) != series, "`follow` has continued in another history.")
    expect(any("another history" in text for text in s.east.reports), "`follow` does not say why it starts over.")
    s.west.admin.create_standby(s.east.location, replace=True)
    s.expect_equal(s.west)
    return s


def source_is_put_back_and_repeats_its_versions():
    s = Sites(is_small=True)
    return _put_back_under_a_standby(s, s.east.restart(s.east.snapshot), stops_follow=True)


def source_is_put_back_while_its_follow_is_frozen():
    s = Sites(is_small=True)
    return _put_back_under_a_standby(s, s.east.restart(s.east.snapshot), stops_follow=False)


def source_is_put_back_to_a_snapshot_of_its_running_nodes():
    s = Sites(is_small=True)
    snapshot = s.east.snapshot()
    for number in range(8):  # as the reports of `follow` do in some minutes
        s.east.admin.add_user(f"user-{number}")
    return _put_back_under_a_standby(s, snapshot, stops_follow=True)


def _put_back_at_once(s, change, *, writes, stops_follow):
    """Unless `change` raises them, the revisions of the metadata do not show the snapshot."""
    snapshot = s.east.snapshot()
    change()
    s.expect_equal(s.west)
    stored = s.west.contents()
    s.east.follower.kill() if stops_follow else s.east.follower.pause()
    s.east.put_back(snapshot)
    _write(s.east, "new", writes)
    s.east.follow() if stops_follow else s.east.follower.resume()
    scheduler.run(3)
    s.expect_paused(s.west, stored)
    s.west.admin.create_standby(s.east.location, replace=True)
    s.expect_equal(s.west)
    return s


def running_source_is_put_back_at_once():
    s = Sites(is_small=True)
    return _put_back_at_once(s, lambda: _write(s.east, "undone", 4), writes=0, stops_follow=True)


def pause_outlasts_the_series_that_was_undone():
    s = Sites(is_small=True)
    snapshot = s.east.snapshot()
    _write(s.east, "undone", 4)
    s.expect_equal(s.west)
    stored = s.west.contents()
    s.east.put_back(snapshot)
    s.expect_paused(s.west, stored)
    s.east.follower.kill()
    shutil.rmtree(s.east.location)
    s.east.follow()
    s.expect_paused(s.west, stored)
    return s


def running_source_is_put_back_at_once_and_takes_writes():
    s = Sites(is_small=True)
    return _put_back_at_once(s, lambda: _write(s.east, "undone", 4), writes=8, stops_follow=False)


def running_source_is_put_back_to_just_before_a_new_keyspace():
    s = Sites(is_small=True)
    return _put_back_at_once(s, lambda: new_keyspace(s.east, "undone").put("key", "x"), writes=0, stops_follow=True)


def source_is_put_back_by_many_revisions():
    """The last restore points of the old history then look newer than those of the new one."""

    def change():
        for number in range(40):
            s.east.admin.add_user(f"user-{number}")
        _write(s.east, "undone", 4)

    s = Sites(is_small=True)
    return _put_back_at_once(s, change, writes=2, stops_follow=True)


def history_of_a_restarted_source_has_expired():
    """That undoes nothing, so the standby copies again."""
    s = Sites(is_small=True)
    s.east.follower.kill()
    _write(s.east, "missed", 4)
    s.east.admin.unfollow_backup()
    s.east.restart()
    with s.east.client() as db, db.watch():  # its range records the keys again
        _write(s.east, "later", 4)
        s.east.follow()
        s.expect_equal(s.west)
    return s


def restarts_of_the_source_cause_no_new_copy():
    s = Sites()
    series = _series(s.east)
    s.east.restart()
    s.east.follower.kill()
    for _ in range(3):
        s.east.restart()
        _write(s.east, next(scheduler.serial), 2)
    s.east.follow()
    s.expect_equal(s.west)
    expect(_series(s.east) == series, "`follow` has started over.")
    return s


def rebuild_of_the_metadata_keeps_the_history():
    site = SimulatedSite("east", Shape(nodes=2, replicas=1), 0)
    site.finish = scheduler.report_lost_exceptions
    site.follow()
    scheduler.run(3)
    series = _series(site)
    site.cluster.lose_metadata()
    site.cluster.rebuild()
    scheduler.run(5)
    _write(site, "later", 2)
    scheduler.run(5)
    expect(_series(site) == series, "`follow` has started over.")
    return site


def source_is_put_back_to_before_a_switch():
    s = Sites(is_small=True)
    snapshot = s.east.restart(s.east.snapshot)
    s.prepare_switch()
    s.west.admin.switch_standby(s.east.admin)
    s.east.applier.kill(), s.east.follower.kill()
    s.east.put_back(snapshot)
    s.east.follow()
    scheduler.run(3)
    expect((s.east.state, s.west.state) == ("superseded", "writable"), BOTH)
    return s


def former_source_rehearses_right_after_a_switch():
    """It has not seen a restore point of its successor yet."""
    s = Sites(is_small=True)
    s.prepare_switch()
    s.east.cluster.observers.append(lambda _, after: after.role.is_standby and s.west.follower.kill())
    s.west.admin.switch_standby(s.east.admin)
    s.east.admin.promote_standby(rehearsal=True)
    scheduler.run(3)
    expect(s.east.state == "writable", "An old record has stopped a rehearsal.")
    return s


def lost_source_is_restored_beside_its_successor():
    s = Sites(is_small=True)
    s.west.follow()
    s.east.lose()
    s.west.admin.promote_standby()
    new = SimulatedSite("new", Shape(nodes=1, replicas=1), 20)
    new.location, new.other = s.east.location, s.west
    new.follow(), new.apply()
    scheduler.run(6)
    expect(not s.west.admin.status().site.rivals, "An empty cluster counts as a second site.")
    restored = new.admin.restore_backup(new.location, at="latest")
    expect(any(s.west.id in each.text for each in restored.remedies), "The restore names no successor.")
    scheduler.run(8)
    for site, other in ((new, s.west), (s.west, new)):
        rivals = (status := site.admin.status().site) and status.rivals
        expect(rivals == [other.id], "The status hides that two sites take writes.")
    return s


def standby_is_promoted_after_a_busy_source_was_put_back():
    s = Sites(is_small=True)
    s.keep_transferring()
    scheduler.run(2)
    snapshot = s.east.snapshot()
    scheduler.run(3)
    s.east.put_back(snapshot)
    scheduler.run(3)
    s.stop_programs()
    expect(s.west.admin.status().site.is_paused, "The standby raises no alert.")
    s.west.admin.promote_standby()
    check_sum(s.west.db.scan(), "The promoted standby")
    return s


def standby_is_put_back_while_its_applier_runs():
    s = Sites(is_small=True)
    snapshot = s.west.restart(s.west.snapshot)
    _write(s.east, "applied", 4)
    s.expect_equal(s.west)
    s.west.applier.pause()  # so none of its calls fails, and it keeps its id
    s.west.put_back(snapshot)
    s.west.applier.resume()
    _write(s.east, "later", 4)
    s.expect_equal(s.west)
    return s


def latest_moment_is_that_of_the_last_history():
    s = running_source_is_put_back_at_once_and_takes_writes()
    s.east.admin.restore_backup(s.east.location, at="latest", keyspace="default", as_name="copy")
    found = s.east.contents()
    expect(found["copy"] == found["default"], "The restore has another history.")
    return s
