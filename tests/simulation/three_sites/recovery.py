"""Check 4: an operator who does only what is printed makes a chosen site take writes, with all stored data."""

from shardkv import ShardKVError
from tests.simulation.story import expect
from tests.simulation.three_sites.ledger import NOTICE_S
from tests.simulation.three_sites.world import is_same
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import note, rng

ATTEMPTS = 8


def recover(story):
    """Repair all but perhaps one node and the source, and follow the advice at one site."""
    story.late.is_late, story.log.is_paused = False, True
    story.repair(chance=1)
    for each in story.sites:
        each.faults.heal()
    scheduler.run(NOTICE_S)
    site = rng.choice([each for each in story.sites if not each.is_clone])
    stored = _stored_data(story, site)
    note(f"RECOVERY of {site}, with {stored and sorted(stored)}")
    if stored is not None and rng.random() < 0.5:
        story.ledger.site_of(site.role.peer).lose()
    advice = ""
    for _ in range(ATTEMPTS):
        if site.is_serving:
            scheduler.run(3)  # a promotion that it has not noticed yet may stop it again
            if site.is_serving:
                break
        try:
            advice = _follow(story, site, advice or _advice_of(site))
        except _NothingStored:
            expect(stored is None, f"{site} gets no first copy.")
            return
    expect(site.is_serving, f"The advice does not lead to a writable site: {advice or _advice_of(site)}")
    if site.is_serving and stored is not None:
        found = site.contents()
        lacking = {name: sorted(rows.keys() - found.get(name, {}).keys()) for name, rows in stored.items()}
        expect(not any(lacking.values()), f"{site} has taken over without stored data: {lacking}")
    story.ledger.check_one_writable()


def _stored_data(story, site):
    """Return what the source of a standby or rehearsal has stored for it. None: that is not known."""
    source = story.ledger.site_of(site.role.peer)
    if source is None or not (site.role.is_standby or (site.role.is_rehearsal and site.role.is_writable)):
        return None
    is_copy_whole = not source.role.is_standby or source.admin.status().site.taken_ms
    is_deleting = source.state == "frozen" and not source.role.is_switching
    if not is_same(site.role.location, source.location) or is_deleting or not is_copy_whole or not source.keyspaces:
        return None
    if site.role.is_rehearsal and source.role.is_standby:
        return None
    if site.role.is_rehearsal and (site.was_put_back or source.was_put_back or source.role.emptied):
        return None  # it may keep its own data
    if site.role.is_standby and site.admin.status().site.is_paused:
        return None
    if source.role.is_rehearsal:  # its standby must not get the writes of the test
        return None
    stored = source.contents()
    scheduler.run(3)
    return stored if not source.role.is_standby or stored == source.contents() else None


def _advice_of(site):
    status = site.admin.status()
    if site.role.is_standby and "switch" not in " ".join(status.advice):
        return "`shardkv standby promote`"  # the first step of the runbook
    return " ".join([*status.advice, *status.notes])


def _follow(story, site, advice):
    """Take the step that the advice names for taking writes here. Return its error, which is the next advice."""
    note(f"ADVICE {advice}")
    other = story.ledger.site_of(site.role.peer)
    if "`shardkv standby resume-writes`" in advice:
        result = story.command("resume", site, lambda admin: admin.resume_writes(), may_kill=False)
    elif "`shardkv standby promote --accept-two-writable-sites`" in advice:
        result = story.reopening(site, lambda admin: admin.promote_standby(accept_two_writable_sites=True))
    elif "If `standby switch` was interrupted, repeat it here" in advice and not other.is_lost:
        result = story.switching(site, lambda admin: admin.switch_standby(other.new_admin()), may_kill=False)
    elif "Let `standby run` finish" in advice:
        scheduler.run(12)
        if not site.admin.status().site.taken_ms:
            raise _NothingStored
        return ""
    else:
        options = {"accept_rehearsal_writes": "--accept-rehearsal-writes" in advice or site.role.is_rehearsal}
        kind = {}
        if "--without-location" in advice:
            options["without_location"], kind["stops"] = True, False
        elif "Pass the location of that" in advice:
            options["location"] = site.reads
        result = story.promotion(site, lambda admin: admin.promote_standby(**options), may_kill=False, **kind)
    return str(result) if isinstance(result, ShardKVError) else ""


class _NothingStored(Exception):
    """The site has never had a whole copy, and its location has none."""
