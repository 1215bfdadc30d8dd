"""Which promotions stop a source, how it learns of them, and what the operator sees of two writable sites."""

import shutil
from contextlib import contextmanager, suppress
from unittest.mock import patch

from shardkv import InvalidArgument, ReadOnly, StorageError, StoreLocked, TryAgain
from shardkv.backup.location.objects import Directory
from shardkv.standby.writer import LEASE_ROW, SiteAccess
from tests.simulation.sites import Sites, advises, is_refused, start_program
from tests.simulation.story import expect
from tests.simulation.three_sites import old_release
from tests.simulation.three_sites.world import LateLocations
from tests.simulation.world import scheduler, threads
from tests.simulation.world.cluster import SPARE

BOTH = "Both sites take writes."


def _expect_stopped(site):
    scheduler.run(3)
    expect(site.state == "superseded" and is_refused(ReadOnly, site.db.put, "key", "x"), BOTH)


def _expect_writable(site, finding):
    scheduler.run(3)
    expect(site.state == "writable", finding)


@contextmanager
def _records_fail():
    write = Directory.write

    def failing(directory, name, chunks):
        if name.startswith("promoted/"):
            raise StorageError("The location is read-only.")
        write(directory, name, chunks)

    with patch.object(Directory, "write", failing):
        yield


def source_finds_a_record_in_a_copy_while_it_waits_for_the_lock():
    s = Sites(is_small=True)
    s.east.follower.kill()
    s.west.admin.promote_standby()
    copy = shutil.copytree(s.east.location, SPARE / "copy")
    with patch.object(Directory, "locked", side_effect=StoreLocked("Another command has it.")):
        start_program("follow", lambda: s.east.new_admin().follow_backup(copy, wait_for_lock=True))
        _expect_stopped(s.east)
    return s


def source_sees_a_promotion_only_in_the_changes_of_the_other_site():
    s = Sites(is_small=True)
    s.prepare_switch()
    s.east.follower.kill()
    s.west.admin.promote_standby()
    _expect_stopped(s.east)
    s.east.admin.promote_standby(accept_two_writable_sites=True)
    s.east.follow()
    _expect_writable(s.east, "An accepted promotion has stopped the source again.")
    scheduler.run(3)
    for site in (s.east, s.west):
        expect(site.admin.status().site.rivals == [site.other.id], "The status hides that two sites take writes.")
    s.west.admin.dismiss_site_warnings()
    scheduler.run(3)
    expect(not s.west.admin.status().advice, "A dismissed warning has returned.")
    s.west.admin.create_standby(s.east.location, replace=True)
    scheduler.run(3)
    expect(not s.east.admin.status().advice, "The warning has outlasted the promotion.")
    return s


def source_sees_a_promotion_in_a_location_that_always_lags():
    """As in a bucket that is a replica of another: when the source asks for the newest point, that has not arrived."""
    s = Sites(is_small=True)
    s.prepare_switch()
    s.east.follower.kill()
    late = LateLocations(delay_s=lambda: 3)
    late.is_late = True
    s.west.admin.promote_standby()
    for number in range(28):  # each moment then has a new restore point
        s.west.db.put("key", str(number))
        scheduler.run(0.25)
    expect(s.east.state == "superseded", BOTH)
    late.is_late = False
    return s


def _with_last_restore_points_of_a_promotion():
    """The source has heard nothing of it. The `follow` of the promoted site has started only afterwards."""
    s = Sites(is_small=True)
    s.east.follower.kill()
    s.west.admin.promote_standby()
    s.west.follow()
    s.wait(lambda: (s.west.location / "ends/all").exists())
    s.west.follower.kill()
    return s


def _withdraw(s, admin):
    admin.create_standby(s.east.location, replace=True, accept_no_writable_site=True)


def _expect_withdrawal(s):
    _withdraw(s, s.west.admin)
    s.east.apply()
    _expect_writable(s.east, "An old record has stopped the source.")
    return s


def promotion_is_withdrawn_but_its_last_restore_points_remain():
    s = _with_last_restore_points_of_a_promotion()
    return _expect_withdrawal(s)


def withdrawal_is_interrupted_and_repeated():
    s = _with_last_restore_points_of_a_promotion()
    loop = start_program("create", lambda: _withdraw(s, s.west.new_admin()))
    s.wait(lambda: s.west.state == "frozen")
    loop.kill()
    return _expect_withdrawal(s)


def promotion_is_withdrawn_after_a_failed_switch():
    s = _with_last_restore_points_of_a_promotion()
    s.west.follow()
    north = s.add_north(s.west)
    north.follow()
    s.wait(lambda: (north.location / "ends/all").exists())
    s.west.follower.kill()
    assert is_refused(TryAgain, north.new_admin(timeout=5).switch_standby, s.west.admin)
    return _expect_withdrawal(s)


def _with_an_emptied_former_source():
    """The east has switched to the west, whose record stays. It is now a standby of the north, which forked before."""
    s = Sites(is_small=True)
    north = s.add_north(s.east)
    north.admin.promote_standby(without_location=True)
    north.follow()
    s.prepare_switch()
    s.west.admin.switch_standby(s.east.admin)
    s.east.applier.kill()
    s.east.admin.create_standby(north.location, replace=True)
    s.east.other = north
    return s


def former_source_follows_a_third_site_and_is_promoted():
    """The west still takes writes, which the east lacks."""
    s = _with_an_emptied_former_source()
    s.east.apply()
    s.wait_current(s.east)
    s.wait(lambda: s.east.cluster.topology.role.rivals)  # its `follow` reads the records between moments
    warnings = s.east.admin.promote_standby().warnings
    expect(any(s.west.id in each for each in warnings), "The promotion does not name the one that will stop it.")
    _expect_stopped(s.east)
    s.east.admin.promote_standby(accept_two_writable_sites=True)
    _expect_writable(s.east, "An accepted promotion has stopped the source again.")
    return s


def former_source_follows_a_third_site_and_dismisses_the_lost_one():
    s = _with_an_emptied_former_source()
    s.west.lose()
    s.east.apply()
    s.wait_current(s.east)
    s.wait(lambda: s.east.cluster.topology.role.rivals)  # its `follow` reads the records between moments
    expect(advises(s.east, s.west.id), "The status hides a promotion that would stop the standby.")
    s.east.admin.dismiss_site_warnings()
    s.east.admin.promote_standby()
    _expect_writable(s.east, "An accepted promotion has stopped the source again.")
    return s


def former_source_is_emptied_and_its_copy_is_cancelled():
    s = _with_an_emptied_former_source()
    s.east.admin.cancel_standby()
    _expect_stopped(s.east)
    if not scheduler.findings:
        s.east.admin.promote_standby(accept_two_writable_sites=True)
        _expect_writable(s.east, "An accepted promotion has stopped the source again.")
    return s


def record_of_a_promotion_can_be_written_only_later():
    s = Sites(is_small=True)
    with _records_fail():
        result = s.west.admin.promote_standby()
        scheduler.run(2)
        expect(not result.source_is_told and advises(s.west, "was not told"), "Nothing says that the source runs.")
    scheduler.run(10)
    _expect_stopped(s.east)
    expect(not s.west.admin.status().advice, "The warning has outlasted its cause.")
    return s


def promotion_without_the_location_is_repeated():
    s = Sites(is_small=True)
    s.prepare_switch()
    s.west.admin.promote_standby(without_location=True)
    scheduler.run(12)
    expect(s.east.state == "writable", "A promotion without the location has stopped the source.")
    for site in (s.east, s.west):
        expect(advises(site, "both take writes"), "The status hides that two sites take writes.")
    expect(advises(s.west, "repeat `shardkv standby promote`"), "The status does not say how to tell the source.")
    expect(s.west.admin.promote_standby().source_is_told, "The second promotion has not told the source.")
    _expect_stopped(s.east)
    expect(not s.west.admin.status().advice, "The warning has outlasted its cause.")
    return s


def _interrupt_a_switch(s, state):
    """Kill it once the source has this role."""
    s.prepare_switch()
    loop = start_program("switch", lambda: s.west.new_admin().switch_standby(s.east.new_admin()))
    s.wait(lambda: s.east.state == state)
    loop.kill()


def source_is_reopened_before_its_standby_is_promoted():
    s = Sites(is_small=True)
    _interrupt_a_switch(s, "frozen")
    s.east.follower.kill(), s.east.applier.kill()
    s.east.admin.promote_standby(accept_two_writable_sites=True)
    s.west.admin.promote_standby()
    s.east.follow()
    _expect_stopped(s.east)
    return s


def source_is_reopened_before_it_has_read_a_record():
    s = Sites(is_small=True)
    _interrupt_a_switch(s, "frozen")
    s.wait(lambda: s.east.cluster.topology.role.followed_into)
    s.east.follower.kill(), s.east.applier.kill()
    s.west.admin.promote_standby()
    s.east.admin.promote_standby(accept_two_writable_sites=True)
    s.east.follow(), s.east.apply()
    _expect_writable(s.east, "An accepted promotion has stopped the source again.")
    return s


def both_sites_are_promoted_after_an_interrupted_switch():
    s = Sites(is_small=True)
    _interrupt_a_switch(s, "standby")
    for site in (s.east, s.west):
        site.follower.kill(), site.applier.kill()
    for site in (s.east, s.west):
        site.admin.promote_standby()
    for site in (s.east, s.west):
        site.follow(), site.apply()
    scheduler.run(4)
    states = sorted([s.east.state, s.west.state])
    expect(states != ["superseded"] * 2, "The sites have stopped each other.")
    expect(states != ["writable"] * 2, BOTH)
    return s


def source_takes_over_again_from_its_promoted_standby():
    s = Sites(is_small=True)
    s.prepare_switch()
    s.west.admin.promote_standby()
    _expect_stopped(s.east)
    s.east.admin.create_standby(s.west.location, replace=True)
    s.wait_current(s.east)
    s.east.admin.switch_standby(s.west.admin)
    _expect_writable(s.east, "An old record has stopped the source.")
    expect(not s.east.admin.status().advice, "The status warns of a site that is a standby.")
    return s


def promotion_of_0_8_0_keeps_its_rule():
    s = Sites(is_small=True)
    s.prepare_switch()
    s.east.follower.kill()
    old_release.promote(s.west.admin)
    original, s.east.location = s.east.location, shutil.copytree(s.east.location, SPARE / "copy")
    s.east.follow()
    _expect_writable(s.east, "An upgrade has stopped the source.")
    expect(advises(s.east, "0.8.0"), "The status hides a record.")
    s.east.follower.kill()
    s.east.location = original
    s.east.follow()
    _expect_stopped(s.east)
    return s


def reopening_by_0_8_0_keeps_its_rule():
    s = Sites(is_small=True)
    s.prepare_switch()
    s.west.admin.promote_standby()
    _expect_stopped(s.east)
    old_release.reopen(s.east.admin)
    s.east.admin.stop_writes(), s.east.admin.resume_writes()
    _expect_writable(s.east, "An upgrade has stopped the source.")
    return s


def two_standbys_are_promoted_and_one_is_withdrawn():
    s = Sites(is_small=True)
    north = s.add_north(s.east)
    s.east.follower.kill()
    s.west.admin.promote_standby()
    warnings = north.admin.promote_standby().warnings
    expect(any(s.west.id in each for each in warnings), "The second promotion does not name the first.")
    scheduler.run(3)
    for site, other in ((s.west, north), (north, s.west)):
        expect(advises(site, other.id), "The status hides that two sites take writes.")
    s.west.follow()
    s.wait(lambda: (s.west.location / "ends/all").exists())
    north.admin.create_standby(s.west.location, replace=True)
    s.east.follow()
    _expect_stopped(s.east)
    expect(s.east.cluster.topology.role.peer == s.west.id, "An old record has stopped the source.")
    expect(not s.west.admin.status().advice, "The warning has outlasted the promotion.")
    return s


def promotion_of_a_lost_third_site_would_stop_a_switch():
    s = Sites(is_small=True)
    north = s.add_north(s.east)
    s.prepare_switch()
    north.admin.promote_standby()
    north.lose()
    s.west.admin.promote_standby()
    scheduler.run(2)
    s.east.admin.create_standby(s.west.location, replace=True)
    s.wait_current(s.east)
    if is_refused(InvalidArgument, s.east.admin.switch_standby, s.west.admin):
        s.east.admin.dismiss_site_warnings()
        s.east.admin.switch_standby(s.west.admin)
    _expect_writable(s.east, "No site takes writes.")
    return s


def standby_of_a_standby_is_promoted():
    s = Sites(is_small=True)
    s.west.follow()
    north = s.add_north(s.west)
    s.east.lose(), s.east.come_back(), s.east.follow()  # its versions are now above those of west
    version = s.east.db.put("fence", "x")
    s.wait_current(north)
    s.west.lose()
    expect(north.admin.promote_standby().source_is_told, "The first source was not told.")
    _expect_stopped(s.east)
    with s.client(north, timeout=3) as db:
        with suppress(TryAgain):
            db.put("fence", "x")
        expect(not is_refused(TryAgain, db.put, "key", "x"), "The clients of the first source do not move.")
    expect(north.db.put("fence", "x") > version, "A version has fallen.")
    return s


def writes_are_stopped_by_hand():
    s = Sites(is_small=True)
    s.east.admin.stop_writes()
    expect(is_refused(ReadOnly, s.east.db.put, "key", "x") and s.east.db.get("account:0"), "It is not read-only.")
    s.east.admin.resume_writes()
    s.east.db.put("key", "x")
    s.east.admin.stop_writes()
    s.west.admin.promote_standby()
    scheduler.run(2)
    is_refused(InvalidArgument, s.east.admin.resume_writes)
    expect(s.east.state == "superseded", BOTH)
    return s


def site_that_has_taken_over_is_told_to_follow_its_stopped_source():
    s = Sites(is_small=True)
    s.west.admin.promote_standby()
    is_refused(InvalidArgument, s.west.admin.create_standby, s.east.location, replace=True)
    scheduler.run(1)
    expect("writable" in (s.east.state, s.west.state), "No site takes writes.")
    if not scheduler.findings:
        s.east.admin.promote_standby(accept_two_writable_sites=True)
        s.west.admin.create_standby(s.east.location, replace=True)
        s.expect_equal(s.west)
    return s


def site_that_has_taken_over_is_told_to_follow_its_new_standby():
    """Only the restore points that the command waits for show that the east has become a standby."""
    s = Sites(is_small=True)
    s.west.follow()
    s.west.admin.promote_standby()
    scheduler.run(3)
    s.east.admin.create_standby(s.west.location, replace=True)
    s.east.apply()
    is_refused(InvalidArgument, s.west.admin.create_standby, s.east.location, replace=True)
    expect(s.west.state == "writable", "No site takes writes.")
    return s


def rehearsal_is_ended_at_the_wrong_site():
    s = Sites(is_small=True)
    s.prepare_switch()
    s.west.admin.promote_standby(rehearsal=True)
    scheduler.run(2)
    is_refused(InvalidArgument, s.east.admin.create_standby, s.west.location, replace=True)
    expect(s.east.state == "writable", "No site takes writes.")
    return s


def source_is_told_but_runs_without_follow():
    def is_noted():
        return any("not been seen to stop" in note for note in s.west.admin.status().notes)

    s = Sites(is_small=True)
    s.east.follower.kill()
    s.west.admin.promote_standby()
    start_program("run", lambda: s.east.new_admin().run_standby(s.east.location, on_progress=s.east._note))
    scheduler.run(3)
    expect(is_noted(), "The status hides that two sites take writes.")
    expect(any("this very cluster" in text for text in s.east.reports), "`run` watches its own cluster in silence.")
    s.east.follow()
    _expect_stopped(s.east)
    expect(not is_noted(), "The warning has outlasted its cause.")
    return s


def location_hangs_during_a_switch():
    s = Sites(is_small=True)
    s.prepare_switch()
    read, admin = Directory.read, s.west.new_admin(timeout=5)

    def hanging(directory, name):
        if s.east.state == "frozen" and scheduler.current().name.startswith("switch"):
            threads.sleep(9)
        return read(directory, name)

    with patch.object(Directory, "read", hanging):
        start_program("switch", lambda: is_refused(TryAgain, admin.switch_standby, s.east.new_admin()))
        s.wait(lambda: s.east.state == "frozen")
        scheduler.run(6)
        expect(s.east.state == "writable", "No site takes writes.")
        scheduler.run(6)
    expect((s.east.state, s.west.state) == ("writable", "standby"), "A cancelled switch has continued.")
    return s


def client_starts_while_the_source_is_down():
    s = Sites(is_small=True)
    s.east.lose()
    db = s.client(cluster_id=None)
    db.get("account:0")
    s.east.come_back()
    refusals = [is_refused(ReadOnly, db.put, "key", "x") for _ in range(2)]
    expect(not refusals[-1], "A client stays at the standby.")
    return s


def former_source_rehearses_and_is_stopped_by_hand():
    s = Sites(is_small=True)
    s.prepare_switch()
    s.west.admin.promote_standby()
    _expect_stopped(s.east)
    s.east.admin.create_standby(s.west.location, replace=True)
    s.wait_current(s.east)
    s.east.admin.promote_standby(rehearsal=True)
    _expect_writable(s.east, "An old record has stopped a rehearsal.")
    db = s.east.client()
    db.put("tested", "x")
    s.east.admin.stop_writes(), s.east.admin.resume_writes()
    s.east.admin.promote_standby(without_location=True, accept_rehearsal_writes=True)
    expect(db.get("tested") and s.east.admin.status().site.untold == [s.west.id], "It has lost its positions.")
    return s


def source_switches_to_a_third_site_before_it_is_told():
    s = Sites(is_small=True)
    north = s.add_north(s.east)
    s.prepare_switch()
    north.admin.promote_standby(without_location=True)
    s.west.admin.switch_standby(s.east.admin)
    north.admin.promote_standby()
    scheduler.run(15)
    for site, other in ((north, s.west), (s.east, north)):
        expect(site.admin.status().site.rivals == [other.id], "The status hides that two sites take writes.")
    s.west.admin.stop_writes()
    scheduler.run(15)
    expect(not north.admin.status().advice, "The warning has outlasted its cause.")
    return s


def follow_cannot_renew_its_lock():
    s = Sites(is_small=True)
    s.east.follower.kill()
    has_failed, locked = [], Directory.locked

    def check():
        if has_failed:
            raise StorageError("The lock cannot be renewed.")

    @contextmanager
    def failing(directory, *name, **options):
        with locked(directory, *name, **options):
            yield check

    with patch.object(Directory, "locked", failing):
        s.east.follow()
        s.wait_current(s.west)
        has_failed.append(True)
        s.west.admin.promote_standby()
        _expect_stopped(s.east)
    return s


def operator_chooses_the_source_before_it_is_told():
    s = Sites(is_small=True)
    s.prepare_switch()
    s.east.applier.kill()
    with _records_fail():
        s.west.admin.promote_standby()
        s.west.admin.stop_writes()
        scheduler.run(2)
    s.east.apply()
    scheduler.run(12)
    _expect_writable(s.east, "No site takes writes.")
    return s


def mistaken_promotion_is_lost_with_its_site():
    s = Sites(is_small=True)
    s.west.admin.promote_standby()
    s.west.lose()
    _expect_stopped(s.east)
    s.east.admin.promote_standby(accept_two_writable_sites=True)
    north = s.add_north(s.east)
    subjects = [each.subject for each in north.admin.check_standby().problems]
    expect("location" not in subjects, "The check fails for a promotion that the operator has accepted.")
    north.admin.promote_standby()
    scheduler.run(3)
    expect(not north.admin.status().site.rivals, "An accepted promotion raises an alert.")
    return s


def standby_is_promoted_while_its_run_reads_the_lease():
    s = Sites(is_small=True)
    read_row = SiteAccess.read_row

    def late(site, role, key, *wait_s):
        if key == LEASE_ROW:
            while s.west.state == "standby":
                threads.sleep(0.1)
            threads.sleep(1)
        return read_row(site, role, key, *wait_s)

    s.west.applier.kill()
    with patch.object(SiteAccess, "read_row", late):
        s.west.apply()
        scheduler.run(0.5)
        s.west.admin.promote_standby()
        scheduler.run(6)
    expect(any("is no standby" in text for text in s.west.reports), "`run` waits for positions that are gone.")
    return s
