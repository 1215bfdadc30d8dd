"""`Slips`: a command at the wrong site, or a source that is put back to a snapshot or restored; and check 6."""

from contextlib import suppress
from datetime import timedelta

from shardkv import ShardKVError
from tests.simulation.sites import SimulatedSite
from tests.simulation.story import expect
from tests.simulation.three_sites.ledger import NOTICE_S
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import Shape
from tests.simulation.world.scheduler import note, rng

SLIPS = {"replace": 6, "put_back": 3, "cancel": 1, "promote": 1, "rehearse": 1, "stop_writes": 1}


class Slips:
    def __init__(self, story):
        self._story, self._stranger = story, None
        self._snapshots = {}

    def take_snapshot(self, site):
        """Of a stopped cluster, or of a running one."""
        is_stopped = rng.random() < 0.7
        note(f"SNAPSHOT of {site}, which is stopped: {is_stopped}")
        self._snapshots[site] = site.restart(site.snapshot) if is_stopped else site.snapshot()
        site.changed_at = scheduler.peek()

    def restore(self, site):
        """That is no slip: the operator wants the earlier state, at the standbys too."""
        at = timedelta(seconds=rng.uniform(1, 5))
        self._story.log.forget(site)
        self._story.command(
            "restore", site, lambda admin: admin.restore_backup(site.location, at=at, replace=True), may_kill=False
        )
        self._story.log.forget(site)
        site.changed_at = scheduler.peek()

    def slip(self, site):
        story = self._story
        [kind] = rng.choices([*SLIPS], [*SLIPS.values()])
        scheduler.run(NOTICE_S)  # what earlier steps have started is not the fault of this one
        stored = self._stored_twice()
        note(f"SLIP {kind} on {site}")
        if kind == "replace":
            others = [each for each in story.sites if each is not site and not each.is_clone]
            story.recreate(site, rng.choice([*others, None]) or self._unrelated(), accepts=False)
        elif kind == "put_back":
            self._put_back(site)
        elif kind == "cancel":
            story.cancel(site)
        elif kind == "promote":
            story.promotion(site, lambda admin: admin.promote_standby())
        elif kind == "rehearse":
            story.command("rehearse", site, lambda admin: admin.promote_standby(rehearsal=True))
        else:
            story.command("stop", site, lambda admin: admin.stop_writes())
        scheduler.run(NOTICE_S + 4)
        if stored and not scheduler.findings:
            found = [self._keys_of(each) for each in story.sites]
            expect(any(stored <= keys for keys in found), f"After one slip, no site has all stored data: {stored}")
            scheduler.reached("a slip is checked")

    def follows_stranger(self, site):
        """That cluster is none of the story's sites, and always takes writes."""
        return self._stranger is not None and site.role.is_standby and site.role.peer == self._stranger.id

    def _unrelated(self):
        if self._stranger is None:
            self._stranger = SimulatedSite("stranger", Shape(nodes=1, replicas=1, shards=1), 90)
            self._stranger.db.put("foreign", "x")
            self._stranger.follow()
            scheduler.run(10, lambda: (self._stranger.location / "ends/all").exists())
        return self._stranger

    def _put_back(self, site):
        if site not in self._snapshots:
            self.take_snapshot(site)
            scheduler.run(4)
        snapshot = self._snapshots.pop(site)
        if was_following := site.follower is not None and rng.random() < 0.7:
            site.stop("follower")
        self._story.ledger.note_put_back(site)
        site.put_back(snapshot)
        self._story.log.forget(site)
        scheduler.run(rng.choice([0, 5]))  # programs write before `follow` runs again
        if was_following:
            site.follow()
        site.changed_at = scheduler.peek()

    def _stored_twice(self):
        """Return the keys that the only serving site shares with a standby that has no problem. None: there is none."""
        sites = [each for each in self._story.sites if not each.is_clone]
        serving = [each for each in sites if each.is_serving]
        if len(serving) != 1 or serving[0].is_lost:
            return None
        for standby in [each for each in sites if each.role.is_standby and each.role.peer == serving[0].id]:
            with suppress(ShardKVError):
                if not standby.is_lost and not (status := standby.admin.status()).advice and status.site.taken_ms:
                    return self._keys_of(standby) & self._keys_of(serving[0])
        return None

    def _keys_of(self, site):
        for _ in range(0 if site.is_lost else 3):
            with suppress(ShardKVError):
                return {(name, key) for name, rows in site.contents().items() for key in rows if name in site.keyspaces}
            scheduler.run(1)
        return set()
