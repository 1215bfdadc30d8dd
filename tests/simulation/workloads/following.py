"""`backup follow`, and restores of what it has stored. To the history, a moment is a copy of `default` at its time."""

from shardkv import Client
from shardkv.backup import list_periods, prune_backups
from shardkv.backup.restoring.diff_restore import wait_usable
from shardkv.backup.times import format_time
from shardkv.control.commands.restore import is_scratch
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, SPARE
from tests.simulation.world.scheduler import note, rng

FOLLOWED = SPARE / "followed"
CHECKED = "moment"
"""The keyspace in which moments are read."""
PREFIXES = [b"0-v", b"f-v", b"k-c", b"x-v"]
PRECISION_S = 0.002


def place_of(moment_ms):
    return f"moment {moment_ms}"


class Following:
    def __init__(self, cluster):
        self._admin, self._cluster = cluster.admin, cluster
        self.moments = {}
        """By the time in their name: when each was taken."""
        self.on_rows = []
        """Calls that get the rows of each moment that is checked, and its first and last possible time."""
        self.started_at, self.expiries = None, []
        """When it first ran; and its warnings that a cursor of `default` has expired."""
        self._pruned_until = 0.0
        """The operator may have deleted the moments before this time."""
        self._end, self._keyspaces = 0, rng.choice([None, ["default"]])

    def run(self, seconds, every=0.4):
        """Follow for a while. The next run continues, as after a restart."""
        self.started_at = self.started_at or scheduler.peek()
        self._end = scheduler.peek() + seconds
        self._admin.follow_backup(FOLLOWED, every=every, keyspaces=self._keyspaces, stop=self, on_progress=self._note)

    def is_set(self):
        return scheduler.peek() >= self._end

    def _note(self, progress):
        if progress.stored_ms:
            at = progress.stored_ms / 1000 - scheduler.WALL_START_S
            self.moments[progress.stored_ms] = span = at - PRECISION_S, at + PRECISION_S
            self._cluster.history.add_copy(place_of(progress.stored_ms), "default", *span)
        if "cannot continue from its cursor" in progress.warning and "'default'" in progress.warning:
            self.expiries.append(progress.warning)
        if text := progress.warning or progress.notice or progress.problem or progress.stored_ms:
            note(f"FOLLOW {text}")

    def back_up(self, keep):
        """Take a backup beside the changes, and prune."""
        self._admin.create_backup(FOLLOWED)
        self._pruned_until = scheduler.peek()
        prune_backups(FOLLOWED, keep=keep)

    def listed(self):
        periods = [each for each in list_periods(FOLLOWED) if "default" in each.keyspaces]
        return [ms for ms in self.moments if any(each.from_ms <= ms <= each.to_ms for each in periods)]

    def drop_scratch(self):
        """Drop what an interrupted restore of a prefix has left, as the manual says."""
        for name, document in list(self._cluster.topology.keyspace_documents.items()):
            if is_scratch(document.restored_from) and not document.dropped:
                self._admin.drop_keyspace(name)

    def check(self, clients):
        """Restore and read the moments that `follow` has reported. Requires a cluster that is ready."""
        listed = self.listed()
        if missing := [ms for ms, (at, _) in self.moments.items() if at > self._pruned_until and ms not in listed]:
            scheduler.found(f"`follow` has reported the moments {missing}, but they are not listed.")
        for ms in sorted(listed):
            options = {"keyspace": "default", "as_name": CHECKED, "replace": True, "replicas": 1}
            restored = self._admin.restore_backup(FOLLOWED, at=format_time(ms), **options)
            assert restored.taken_ms == ms
            with Client(ROUTERS, keyspace=CHECKED, timeout=10) as db:
                wait_usable(db, 5)
                rows = list(db.scan())
            clients.saw_copy(place_of(ms), rows)
            for call in self.on_rows:
                call(rows, *self.moments[ms])
        if listed:
            self._admin.drop_keyspace(CHECKED)
            note(f"MOMENTS {len(listed)} of {len(self.moments)} are listed")
