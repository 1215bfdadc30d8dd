"""`standby run` and `follow` change the role of a cluster while an operator's command is about to store it."""

from contextlib import contextmanager
from unittest.mock import patch

from shardkv import ConditionFailed, StorageError
from shardkv.backup.location.promotions import PromotionRecords
from shardkv.standby.writer import SiteAccess
from tests.simulation.sites import Sites, is_refused
from tests.simulation.story import expect
from tests.simulation.world import scheduler


def _role(site):
    return site.cluster.topology.role


def _wait(condition):
    scheduler.run(20, condition)
    expect(condition(), "The story has not reached its race.")


@contextmanager
def _before_storing(is_meant, event):
    """Let the event happen just before the first such role is stored."""
    set_role, events = SiteAccess.set_role, [event]

    def late(site, role):
        if events and is_meant(role):
            events.pop()()
        return set_role(site, role)

    with patch.object(SiteAccess, "set_role", late):
        yield
    expect(not events, "The command has not stored that role.")


def _run_starts(site):
    """Return an event that lasts until its `run` has changed or noted something in the role."""

    def event():
        before = _role(site)
        site.apply()
        _wait(lambda: _role(site) != before)

    return event


def _promoted_unseen():
    """The west has stopped the east, but no `run` has seen that yet."""
    s = Sites(is_small=True)
    s.west.applier.kill()
    s.west.admin.promote_standby()
    _wait(lambda: s.east.state == "superseded")
    return s


def _promoted_untold():
    s = Sites(is_small=True)
    s.west.applier.kill()
    with patch.object(PromotionRecords, "add", side_effect=StorageError("The location is read-only.")):
        s.west.admin.promote_standby()
    return s


def _expect_stops(site):
    with _before_storing(lambda role: role.state == "superseded", _run_starts(site)):
        site.admin.stop_writes()
    expect(site.state == "superseded", "It still takes writes.")


def source_is_seen_stopped_while_the_writes_are_stopped():
    s = _promoted_unseen()
    _expect_stops(s.west)
    return s


def source_is_seen_stopped_while_a_standby_is_created():
    s = _promoted_unseen()
    with _before_storing(lambda role: role.is_standby, _run_starts(s.west)):
        s.west.admin.create_standby(s.east.location, replace=True, accept_no_writable_site=True)
    expect(s.west.state == "standby", "It is no standby.")
    return s


def source_is_told_while_the_writes_are_stopped():
    s = _promoted_untold()
    _expect_stops(s.west)
    return s


def source_is_told_while_the_warnings_are_dismissed():
    s = _promoted_untold()
    with _before_storing(lambda role: role.promotion.is_dismissed, _run_starts(s.west)):
        s.west.admin.dismiss_site_warnings()
    claim = _role(s.west).promotion
    expect(claim.is_dismissed or not claim.unseen, "The warnings remain.")
    return s


def first_rival_is_noted_while_the_writes_are_stopped():
    s = Sites(is_small=True)
    s.west.follow()
    s.west.admin.promote_standby(without_location=True)
    _expect_stops(s.east)
    return s


def source_is_stopped_while_it_is_made_a_standby():
    s = Sites(is_small=True)
    s.west.follow()
    s.east.follower.kill()
    s.west.admin.promote_standby()
    scheduler.run(3)

    def stop():
        s.east.follow()
        _wait(lambda: s.east.state == "superseded")

    with _before_storing(lambda role: role.state == "frozen", stop):
        s.east.admin.create_standby(s.west.location, replace=True)
    expect(s.east.state == "standby", "It is no standby.")
    return s


def applier_starts_while_its_standby_is_replaced():
    s = Sites(is_small=True, applies=False)
    with _before_storing(lambda role: role.state == "frozen", _run_starts(s.west)):
        s.west.admin.create_standby(s.east.location, replace=True)
    s.expect_equal(s.west)
    return s


def standby_is_promoted_while_it_is_replaced():
    """That is the work of another operator, and must not be deleted."""
    s = Sites(is_small=True)

    def promote():
        s.west.new_admin().promote_standby(rehearsal=True)

    with _before_storing(lambda role: role.state == "frozen", promote):
        is_refused(ConditionFailed, s.west.admin.create_standby, s.east.location, replace=True)
    expect(s.west.state == "writable", "A promotion was undone.")
    return s


def rehearsal_is_promoted_while_it_is_ended():
    s = Sites(is_small=True)
    s.west.admin.promote_standby(rehearsal=True)

    def promote():
        s.west.new_admin().promote_standby(without_location=True, accept_rehearsal_writes=True)

    with _before_storing(lambda role: role.state == "frozen", promote):
        is_refused(ConditionFailed, s.west.admin.create_standby, s.east.location, replace=True)
    expect(s.west.state == "writable", "A promotion was undone.")
    return s


def writes_are_resumed_twice_at_once():
    s = Sites(is_small=True)
    s.east.admin.stop_writes()
    with _before_storing(lambda role: role.is_writable, s.east.new_admin().resume_writes):
        result = s.east.admin.resume_writes()
    expect(s.east.state == "writable" and not result.is_changed, "The second command had something to do.")
    return s


def source_tells_its_own_source_during_a_switch():
    s = _promoted_untold()
    s.east.admin.stop_writes()
    s.west.follow()
    s.wait(lambda: (s.west.location / "ends/all").exists())
    s.east.admin.create_standby(s.west.location, replace=True)
    s.east.apply()
    s.wait_current(s.east)
    with _before_storing(lambda role: role.is_writable and role.is_switching, _run_starts(s.west)):
        s.east.admin.switch_standby(s.west.admin)
    expect((s.east.state, s.west.state) == ("writable", "standby"), "The switch has not ended.")
    return s
