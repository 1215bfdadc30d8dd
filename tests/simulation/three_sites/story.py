"""`ThreeSites`: draws the operator's commands and the faults."""

from contextlib import suppress

from shardkv import ShardKVError
from tests.simulation.sites import start_program
from tests.simulation.story import expect
from tests.simulation.three_sites import old_release
from tests.simulation.three_sites.ages import WriteLog
from tests.simulation.three_sites.ledger import NOTICE_S, PromotionLedger
from tests.simulation.three_sites.slips import Slips
from tests.simulation.three_sites.world import LateLocations, OperatedSite, is_same
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import Shape
from tests.simulation.world.scheduler import note, rng

COMMAND_S_MAX = 120
COMMANDS = {
    "promote": 5,
    "promote_without_location": 2,
    "rehearse": 2,
    "promote_as_0_8_0": 1,
    "switch": 3,
    "create": 6,
    "reopen": 3,
    "reopen_as_0_8_0": 1,
    "stop_writes": 1,
    "resume_writes": 1,
    "dismiss": 1,
    "check": 1,
    "cancel": 1,
    "slip": 5,
    "restore": 1,
}
FAULTS = {
    "lose_site": 2,
    "lose_node": 1,
    "stop_program": 2,
    "repair": 4,
    "step_clock": 3,
    "delay_objects": 1,
    "copy_location": 1,
    "change_keyspaces": 2,
    "take_snapshot": 1,
}
"""Both with their weights. A seed leaves out some of each, so that the others meet more often."""


class _NoFittingSite(Exception):
    pass


class ThreeSites:
    def __init__(self):
        self.ledger, self.late = PromotionLedger(), LateLocations()
        self.log, self.slips = WriteLog(self.ledger), Slips(self)
        self.sites, self.has_wrong_clock = self.ledger.sites, False
        self.steps = {name: weight for name, weight in (COMMANDS | FAULTS).items() if rng.random() < 0.75}
        self.steps |= {name: (COMMANDS | FAULTS)[name] for name in ("promote", "create", "repair")}
        third = rng.choice(["none", "standby", "chain", "chain", "clone"])
        note(f"DREW {third} {sorted(self.steps)}")
        east, west = self._add("east"), self._add("west")
        self.cluster = east.cluster
        self._set_up(west, east)
        east.reads = west.location
        east.apply()
        if third == "clone":  # such as a test system on a snapshot of east's disks
            clone = self._add("clone", east.id)
            clone.location, clone.reads = east.copy_of_location(), west.location
            clone.follow(), clone.apply()
        elif third != "none":
            self._set_up(self._add("north"), east if third == "standby" else west)

    def _add(self, name, cluster_id=""):
        nodes = 3 if rng.random() < 0.15 else 1
        site = OperatedSite(name, Shape(nodes=nodes, replicas=nodes, shards=1), 10 * len(self.sites), cluster_id)
        self.ledger.add(site), self.log.add(site)
        if not cluster_id:
            site.follow()
        return site

    def _set_up(self, standby, source):
        for _ in range(100):
            scheduler.run(0.5)
            with suppress(ShardKVError):
                standby.admin.create_standby(source.location, replace=True)
                break
        standby.reads = source.location
        standby.apply()
        assert scheduler.run(30, lambda: "default" in standby.keyspaces), "The standby gets no copy."
        scheduler.run(2)

    def run(self, steps):
        for _ in range(steps):
            self._step()
            scheduler.run(rng.choice([0.1, 1, 1, NOTICE_S + 1]))
            self.ledger.check_one_writable()
            self.ledger.check_two_are_reported()
            for site in self.sites:
                self.log.check_age(site, may_hide=self.late.was_late and self.has_wrong_clock)
                self.log.moments.check(site)

    def _step(self):
        while True:
            [name] = rng.choices([*self.steps], [*self.steps.values()])
            with suppress(_NoFittingSite):
                return getattr(self, name)()

    def finish(self):
        scheduler.report_lost_exceptions()

    # Commands

    def _pick(self, *states):
        """Return a site that runs: mostly one with a role for which the command is meant."""
        running = [each for each in self.sites if not (each.is_lost or each.is_clone)]
        fitting = [each for each in running if ("rehearsal" if each.role.is_rehearsal else each.state) in states]
        if not states or rng.random() < 0.05:
            return rng.choice(running)
        if not fitting:
            raise _NoFittingSite
        return rng.choice(fitting)

    def command(self, name, site, call, *, may_kill=True):
        """Run it on the machine of a site. Return its result or its error; None if it was killed."""
        outcome = []

        def run():
            try:
                outcome.append(call(site.new_admin()) or True)
            except ShardKVError as error:
                outcome.append(error)

        note(f"COMMAND {name} on {site}")
        loop = start_program(name, run, site.clock)
        is_killed = may_kill and rng.random() < 0.1
        scheduler.run(rng.expovariate(5) if is_killed else COMMAND_S_MAX, lambda: outcome or scheduler.findings)
        expect(outcome or is_killed or scheduler.findings, f"{name} does not end.")
        loop.kill()
        note(f"RESULT {outcome}")
        if not outcome:
            scheduler.run(0.2)  # its last request may be on its way
        return outcome[0] if outcome else None

    def promotion(self, site, call, *, may_kill=True, **kind):
        own = self.ledger.own_promotion(site)
        if site.role.is_standby or site.role.is_rehearsal:
            self.ledger.start_promotion(site, **kind)
        elif own is not None and not (kind or own.is_switch):  # it tells the source now
            was_stopping, own.stops, own.opened_at = own.stops, True, scheduler.peek()
            if not isinstance(result := self.command("promote", site, call, may_kill=False), ShardKVError):
                return result
            has_nobody_to_tell = "it already takes writes" in result.message and own.source in own.followers
            own.stops = was_stopping or (site.role.is_writable and not has_nobody_to_tell)
            return result
        elif own is None and not kind:
            self.ledger.note_telling_after_put_back(site)
        result = self.command("promote", site, call, may_kill=may_kill)
        self.ledger.running = None
        return result

    def promote(self):
        site = self._pick("standby", "rehearsal", *["writable"] * (rng.random() < 0.3))
        accepts = site.role.is_rehearsal and rng.random() < 0.8
        self.promotion(site, lambda admin: admin.promote_standby(accept_rehearsal_writes=accepts))

    def promote_without_location(self):
        site = self._pick("standby", "rehearsal")
        options = {"without_location": True, "accept_rehearsal_writes": site.role.is_rehearsal}
        self.promotion(site, lambda admin: admin.promote_standby(**options), stops=False)

    def promote_as_0_8_0(self):
        site = self._pick("standby")
        site.has_old_rule = True
        self.promotion(site, old_release.promote, is_old=True)

    def rehearse(self):
        self.command("rehearse", self._pick("standby"), lambda admin: admin.promote_standby(rehearsal=True))

    def switch(self):
        site = self._pick("standby")
        source = self.ledger.site_of(site.role.peer)
        if source is not None and not source.is_lost:
            self.switching(site, lambda admin: admin.switch_standby(source.new_admin(), back=site.location))
            if source.role.is_standby and source.role.peer == site.id:
                self._point(source, site.location, is_current=True)

    def switching(self, site, call, *, may_kill=True):
        self.ledger.start_promotion(site, is_switch=True)
        result = self.command("switch", site, call, may_kill=may_kill)
        self.ledger.running = None
        return result

    def _point(self, site, location, *, is_current):
        site.is_current_copy = is_current
        if not is_same(site.reads, location):
            site.reads = location
            site.apply()

    def create(self):
        site = self._pick("superseded", "rehearsal", "frozen", *["writable", "standby"] * (rng.random() < 0.5))
        source = rng.choice([each for each in self.sites if each is not site and not each.is_clone])
        self.recreate(site, source, accepts=rng.random() < 0.25)

    def recreate(self, site, source, *, accepts):
        warnings = []
        has_taken_over = site.is_serving and (
            site.role.ancestors or source.cluster.topology.role.rehearsed_source == site.id
        )
        has_taken_over = has_taken_over and source in self.sites
        was_settled = not self.late.was_late and all(
            scheduler.peek() > each.changed_at + NOTICE_S for each in self.sites
        )
        options = {"replace": True, "accept_no_writable_site": accepts, "on_progress": warnings.append}
        result = self.command("create", site, lambda admin: admin.create_standby(source.location, **options))
        has_succeeded = isinstance(result, str)
        if site.role.peer == source.id and site.state in ("standby", "frozen"):
            self._point(site, source.location, is_current=source.follower is not None)
        self.ledger.note_recreation(site, has_succeeded=has_succeeded and not any(each.warning for each in warnings))
        if has_succeeded and has_taken_over and was_settled and not accepts:
            first = [site, *self.ledger.chain_of(site)][-1]
            is_served = any(each.is_serving for each in self.sites) or self.slips.follows_stranger(first)
            expect(is_served, f"{site} was deleted, and no site is writable.")

    def cancel(self, site=None):
        site = site or self._pick("standby")
        self.command("cancel", site, lambda admin: admin.cancel_standby())
        site.changed_at = scheduler.peek()

    def slip(self):
        self.slips.slip(self._pick("writable") if rng.random() < 0.6 else self._pick())

    def restore(self):
        self.slips.restore(self._pick("writable"))

    def reopening(self, site, call, **kind):
        self.ledger.note_acceptance(site, **kind)
        result = self.command("reopen", site, call, may_kill=False)
        if not isinstance(result, ShardKVError):
            self.ledger.note_reopening(site)
        return result

    def reopen(self):
        site = self._pick("superseded", "frozen")
        self.reopening(site, lambda admin: admin.promote_standby(accept_two_writable_sites=True))

    def reopen_as_0_8_0(self):
        self.reopening(self._pick("superseded", "frozen"), old_release.reopen, is_old=True)

    def stop_writes(self):
        site = self._pick("writable")
        result = self.command("stop", site, lambda admin: admin.stop_writes())
        if result is not None and not isinstance(result, ShardKVError) and site.keyspaces:
            expect(not site.takes_writes(), f"{site} takes writes after `stop-writes`.")

    def resume_writes(self):
        site = self._pick("superseded")
        self.command("resume", site, lambda admin: admin.resume_writes())
        site.changed_at = scheduler.peek()

    def dismiss(self):
        site = self._pick("writable", "standby")
        site.has_dismissed = True
        if site.role.is_standby:
            self.ledger.note_acceptance(site)
        self.command("dismiss", site, lambda admin: admin.dismiss_site_warnings())

    def check(self):
        site = self._pick("standby")
        source = self.ledger.site_of(site.role.peer)
        other = source.new_admin() if source is not None and not source.is_lost and rng.random() < 0.5 else None
        self.command("check", site, lambda admin: admin.check_standby(other), may_kill=False)

    # Faults

    def take_snapshot(self):
        self.slips.take_snapshot(self._pick())

    def lose_site(self):
        if len(running := [each for each in self.sites if not (each.is_lost or each.is_clone)]) > 1:
            site = rng.choice([each for each in running if each.role.is_writable] or running)
            note(f"FAULT {site} is lost")
            site.lose()

    def lose_node(self):
        site, seconds = self._pick(), rng.choice([1, 5, 20])
        seconds = seconds if len(site.cluster.nodes) > 1 else min(seconds, 5)
        if scheduler.peek() > site.changed_at:
            site.faults.strike(rng.choice(["kill", "power_loss", "pause"]), rng.choice(site.cluster.nodes), seconds)
            site.changed_at = scheduler.peek() + seconds

    def stop_program(self):
        site, program = self._pick(), rng.choice(["follower", "applier"])
        note(f"FAULT {site} loses its {program}")
        site.stop(program)

    def repair(self, chance=0.7):
        for site in [each for each in self.sites if rng.random() < chance]:
            note(f"REPAIR {site}")
            if site.is_lost:
                site.come_back()
            if site.follower is None and rng.random() < chance:
                site.follow()
            if site.applier is None:
                site.apply()

    def step_clock(self):
        """A node's clock only goes back here. One that was ahead is the subject of a scenario."""
        site, offset_s = self._pick(), rng.choice([-3600, -30, 0, 0, 30, 3600])
        machines = rng.choice([[], [], site.cluster.metas, [*site.cluster.machines]])
        note(f"FAULT the clocks of {site} are off by {offset_s} s: {machines}")
        self.has_wrong_clock = True
        if len(machines) != 1:
            site.clock.offset_s = min(offset_s, 0) if machines else offset_s
        for name in machines:
            site.cluster.machines[name].clock.offset_s = min(offset_s, 0)

    def delay_objects(self):
        self.late.is_late = not self.late.is_late
        note(f"FAULT objects are late: {self.late.is_late}")

    def copy_location(self):
        """The location of a site moves. Its readers follow it, or keep the old one."""
        site = self._pick()
        was_following, original = site.follower is not None, site.location
        site.stop("follower")
        site.location = site.copy_of_location()
        note(f"FAULT {site} moves to {site.location}")
        self.ledger.note_copy(original, site.location)
        if was_following:
            site.follow()
        for reader in [each for each in self.sites if is_same(each.reads, original)]:
            reader.is_current_copy = False
            if not reader.is_lost and rng.random() < 0.7:
                self._point(reader, site.location, is_current=False)

    def change_keyspaces(self):
        site = self._pick("writable")
        with suppress(ShardKVError):
            if len(site.keyspaces) > 1 and rng.random() < 0.5:
                site.admin.drop_keyspace(site.keyspaces[-1])
            else:
                site.admin.create_keyspace(f"new-{next(scheduler.serial)}", shards=1)
