"""`PromotionLedger`: what an observer knows of the promotions, from the commands and from the changes of roles.

It never reads the fields by which the product identifies promotions. Where timing leaves a case open, such as a
takeover at restore points that may not show a promotion yet, the source may stop or not.
"""

import json
import os
from dataclasses import dataclass, field
from pathlib import Path

from shardkv.backup.location.objects import Directory
from shardkv.topology.role_changes import violations
from tests.simulation.story import expect
from tests.simulation.three_sites.world import LATE_S_MAX, is_same
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import note

NOTICE_S = 4 + LATE_S_MAX
"""By when a `follow` or `run` that works has acted on a record or a restore point."""


@dataclass(eq=False)
class SeenPromotion:
    standby: object
    is_old: bool
    stops: bool
    sources: set
    """The ids that it may replace."""
    source: str
    started_at: float
    had_copies: bool
    """Whether a location had a copy when it started. Its source may read another one than it does."""
    opened_at: float | None = None
    locations: dict = field(default_factory=dict)
    """Those with its record, each with the id that this names, and when it got there."""
    undone_at: float | None = None
    """When its cluster started to become a standby again."""
    withdrawn_at: float | None = None
    """When that had succeeded without a warning."""
    ended_for: set = field(default_factory=set)
    """The sites that it must no longer stop."""
    accepted_by: set = field(default_factory=set)
    """Those of them that were reopened from it. The others have taken over from it."""
    open_for: set = field(default_factory=set)
    """The sites that it need no longer stop."""
    due_again_for: set = field(default_factory=set)
    """Those of them that it must stop after all, since they were emptied."""
    stopped: set = field(default_factory=set)
    followers: set = field(default_factory=set)
    """The ids of the sites that have become its standbys since, or have stopped for it."""
    was_copied: bool = False
    """Whether a location was copied while it stood. The withdrawal may not reach both."""
    may_be_back: bool = False
    """Whether its cluster has been put back to a snapshot, which may have it."""
    is_forgotten: bool = False
    """Whether 0.8.0 has since stored the role of its cluster. Only its records show it then, and no restore points."""
    is_switch: bool = False


class PromotionLedger:
    def __init__(self):
        self.sites, self.promotions = [], []
        self.running = None
        """The promotion whose command runs."""
        self.has_copies = False
        self._standby_since, self._role_at, self._stopped_at, self._emptied_at = {}, {}, {}, {}
        self._have_accepted = set()
        write = Directory.write

        def noting(directory, name, chunks):
            write(directory, name, chunks)
            if name.startswith("promoted/") and name.count(".") == 0 and name != "promoted/probe":
                self._note_record(directory.location, json.loads(b"".join(chunks).partition(b"\n")[2]))

        Directory.write = noting

    def add(self, site):
        self.sites.append(site)
        site.cluster.observers.append(lambda before, after: self._observe(site, before.role, after.role))

    def site_of(self, cluster_id):
        return next((each for each in self.sites if each.id == cluster_id and not each.is_clone), None)

    def chain_of(self, site):
        """Return the sources of a standby, up to the first one."""
        chain = []
        while site.role.is_standby and (site := self.site_of(site.role.peer)) and site not in chain:
            chain.append(site)
        return chain

    def own_promotion(self, site):
        own = [each for each in self.promotions if each.standby is site and each.opened_at and not each.undone_at]
        return own[-1] if own else None

    # What the operator does

    def start_promotion(self, site, *, is_old=False, stops=True, is_switch=False):
        others = {each.id for each in self.sites} - {site.id}  # its restore points may show any earlier chain
        self.running = SeenPromotion(site, is_old, stops, others, site.role.peer, scheduler.peek(), self.has_copies)
        self.running.is_switch = is_switch
        self.promotions.append(self.running)

    def note_put_back(self, site):
        """It forgets what it has accepted or taken over from. It may have a promotion again that it had ended."""
        site.was_put_back = True
        for promotion in self.promotions:
            promotion.ended_for.discard(site), promotion.accepted_by.discard(site)
            promotion.due_again_for.discard(site)
            promotion.stopped.discard(site)
            if promotion.standby is site:
                promotion.was_copied, promotion.undone_at = True, promotion.undone_at or scheduler.peek()
                promotion.may_be_back = True

    def note_telling_after_put_back(self, site):
        """A repeated `promote` lets the promotion in the snapshot stop its source, whichever that is."""
        for promotion in [each for each in self.promotions if each.standby is site and each.may_be_back]:
            promotion.stops = True

    def _note_record(self, location, record):
        own = [each for each in self.promotions if each.standby.id == record["standby"]]
        writer = getattr(scheduler.current(), "name", "")
        if record["changes"] >= 0 and not writer.startswith("create"):
            promotion = self.running if self.running in own else own and self.own_promotion(own[-1].standby)
            if promotion:
                promotion.locations.setdefault((location, record["source"]), scheduler.peek())

    def note_copy(self, original, copy):
        self.has_copies = True
        for promotion in [each for each in self.promotions if not each.withdrawn_at]:
            promotion.was_copied = True
        for promotion in [each for each in self.promotions if not each.is_old]:  # a copy ends the rule of 0.8.0
            for location, source in [key for key in promotion.locations if is_same(key[0], original)]:
                promotion.locations[os.path.abspath(copy), source] = promotion.locations[location, source]

    def note_recreation(self, site, *, has_succeeded):
        """Its promotions stand if its new source continues them."""
        source = self.site_of(site.role.peer)
        for promotion in [each for each in self.promotions if each.standby is site and each.undone_at]:
            is_continued = any(each in promotion.open_for for each in (source, *self.chain_of(site)))
            if has_succeeded and not is_continued and promotion.opened_at and not promotion.is_old:
                promotion.withdrawn_at = promotion.withdrawn_at or scheduler.peek()

    def note_acceptance(self, site, *, is_old=False):
        """Before `--accept-two-writable-sites` or `dismiss`."""
        if site.role.is_writable:  # it is refused, or accepts nothing
            return
        self._have_accepted.add(site)
        for promotion in self.promotions:
            promotion.open_for.add(site), promotion.due_again_for.discard(site)
        if is_old:  # the rule of 0.8.0 also ignores later promotions, until they have seen a new restore point
            site.has_old_rule = True
            if (own := self.own_promotion(site)) is not None:
                own.is_forgotten = True

    def note_reopening(self, site):
        for promotion in self.promotions:
            if site in promotion.stopped:
                promotion.ended_for.add(site), promotion.accepted_by.add(site)

    # What the clusters do

    def _observe(self, site, before, after):
        for violation in violations(after):
            scheduler.found(f"The role of {site} is illegal: {violation}. {after}")
        if after.changes != before.changes + 1:
            return
        self._role_at[site] = scheduler.peek()
        note(f"ROLE {site} {after.state} {self.site_of(after.peer) or ''}")
        for promotion in [each for each in self.promotions if each.standby.id == after.peer]:
            promotion.followers.add(site.id)
        if after.state == "superseded" and after.peer and (before.state, before.peer) != (after.state, after.peer):
            expect(before.state != "frozen" or before.is_switching, f"A promotion has interrupted `create` at {site}.")
            self._check_stop(site, self.site_of(after.peer))
        elif after.state == "frozen" and not after.is_switching:
            for promotion in [each for each in self.promotions if each.standby is site]:
                promotion.undone_at = promotion.undone_at or scheduler.peek()
        elif after.is_standby and not before.is_standby:
            self._standby_since[site] = scheduler.peek()
            for promotion in [each for each in self.promotions if each.standby is site and not before.is_rehearsal]:
                promotion.undone_at = promotion.undone_at or scheduler.peek()
            if after.emptied == after.changes:
                self._note_emptying(site)
        elif before.is_standby and after.is_writable and after.emptied != after.changes:  # else it was cancelled
            self._note_takeover(site, self.site_of(before.peer), after)

    def _note_emptying(self, site):
        """What it had taken over from must stop it again, unless its new data continues that too."""
        self._emptied_at[site] = scheduler.peek()
        for promotion in self.promotions:
            if site not in promotion.accepted_by:
                promotion.ended_for.discard(site)
            if site in promotion.open_for and site not in self._have_accepted:
                promotion.due_again_for.add(site)

    def _note_takeover(self, site, source, role):
        if self.running is not None and self.running.standby is site:
            self.running.opened_at = scheduler.peek()
            if self.running.is_switch:  # it stops only a copy of its source from before that
                self.running.open_for.add(source), self.running.ended_for.add(source)
        for promotion in [each for each in self.promotions if each.standby is not site]:
            is_inherited = bool(promotion.open_for - (promotion.due_again_for & {site}))
            if promotion.is_old or is_inherited or promotion.standby.id in role.ancestors:
                promotion.open_for.add(site), promotion.due_again_for.discard(site)
            since = self._standby_since.get(site, 0)
            is_seen = promotion.opened_at is not None and promotion.opened_at + NOTICE_S < since
            is_current = site.is_current_copy and not promotion.undone_at
            if promotion.standby is source and is_seen and is_current:
                promotion.ended_for.add(site)

    def _check_stop(self, site, successor):
        """Check 2."""
        candidates = [each for each in self.promotions if each.standby is successor and site.id in each.sources]
        standing = [each for each in candidates if each.stops and site not in each.ended_for and self._stands(each)]
        expect(standing, f"{site} has stopped for no promotion that stands: {candidates}")
        for promotion in standing if len(standing) == 1 else ():
            promotion.stopped.add(site)
        is_mutual = (successor.role.state, successor.role.peer) == ("superseded", site.id) and not site.is_clone
        # If it was emptied since, it has given up the promotion that stopped the other, which may have been reopened.
        was_emptied = self._emptied_at.get(site, 0) > self._stopped_at.get(successor, 0)
        expect(was_emptied or not is_mutual, f"{site} and {successor} have stopped each other.")
        self._stopped_at[site] = scheduler.peek()
        scheduler.reached("a source stops for a promotion")

    def _stands(self, promotion):
        is_withdrawn = promotion.withdrawn_at is not None and scheduler.peek() > promotion.withdrawn_at + 1
        return promotion.was_copied or promotion.had_copies or not is_withdrawn

    def check_one_writable(self):
        """Check 1."""
        for promotion in self.promotions:
            standby = promotion.standby
            if not (promotion.opened_at and promotion.stops and not promotion.undone_at) or standby.is_lost:
                continue
            for site in self.sites:
                is_open = site in promotion.open_for - promotion.due_again_for
                is_due = site is not standby and not is_open and self._has_seen(site, promotion)
                if is_due and site.is_serving and standby.is_serving:
                    are_both = site.takes_writes() and standby.takes_writes()
                    expect(not are_both, f"Both sites take writes: {site} and {standby}, after {promotion}")

    def check_two_are_reported(self):
        """A `run` that reads the moments of a second writable site puts that into its status."""
        for site in [each for each in self.sites if each.is_serving and each.applier and not each.has_dismissed]:
            for other in [each for each in self.sites if each.is_serving and each.follower and each.id != site.id]:
                is_related = other.id in site.role.ancestors or site.id in other.role.ancestors
                since = max(max(each.changed_at, self._role_at.get(each, 0)) for each in (site, other))
                if is_related and is_same(site.reads, other.location) and scheduler.peek() > since + 2 * NOTICE_S:
                    is_named = other.id in site.admin.status().site.rivals if site.role.changes else False
                    expect(is_named, f"The status of {site} hides that {other} takes writes too.")
                    scheduler.reached("two writable sites are reported")

    def _has_seen(self, site, promotion):
        now, standby = scheduler.peek(), promotion.standby
        if site.is_lost or site.has_old_rule or now < max(site.changed_at, self._role_at.get(site, 0)) + NOTICE_S:
            return False
        if promotion.is_old and (self.has_copies or site.role.changes > 1):
            return False
        written_at = promotion.locations.get((os.path.abspath(site.location), site.id), now)
        by_follow = site.follower is not None and now > written_at + NOTICE_S
        is_shown = standby.follower is not None and now > max(standby.changed_at, promotion.opened_at) + NOTICE_S
        is_watched = site.applier is not None and is_same(site.reads, standby.location)
        by_run = is_shown and is_watched and promotion.source == site.id
        by_run = by_run and not (promotion.is_old or promotion.is_forgotten)
        return by_follow or (by_run and Path(standby.location, "ends/all").exists())
