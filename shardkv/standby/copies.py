"""`KeyspaceCopy`: restores keyspaces of a standby at given points, while the others keep applying their changes (Y1).

The swap of a restore is atomic, so a keyspace is at a whole moment before and after it.
"""

import dataclasses
from collections import deque

from shardkv.backup.background import BackgroundCall
from shardkv.backup.location.format import Manifest
from shardkv.backup.restoring.choice import Choice, saved_states
from shardkv.backup.restoring.minimum_size import expiry_span
from shardkv.backup.restoring.request import Keyspaces, RestoreRequest
from shardkv.backup.restoring.restore import restore_choice
from shardkv.backup.restoring.states import KeyspaceState, SavedStates
from shardkv.backup.restoring.upload import dump_of
from shardkv.backup.results import Progress
from shardkv.standby.expiry import span_of
from shardkv.standby.source import StandbySource, stored_as
from shardkv.standby.writer import SiteAccess, SoleWriter
from shardkv.topology.documents import REPLICA_COUNTS


def possible_replicas(site: SiteAccess, wanted: int) -> int:
    """Return how many replicas a copy can get now. A restore needs a running node for each (Y16)."""
    if wanted == 1:
        return 1
    running = sum(node.state == "serving" and node.wish == "active" for node in site.status().nodes)
    return max((count for count in REPLICA_COUNTS if count <= min(wanted, running)), default=1)


class KeyspaceCopy:
    """`points`: by keyspace. `job` returns the keyspaces that it has left out, as their points cannot be restored."""

    def __init__(self, writer: SoleWriter, source: StandbySource, points: dict[str, str], replicas: int) -> None:
        self._writer = writer
        self._location = source.location
        self._replicas = replicas
        self.points = points
        self.expiries: dict[str, tuple[int, int]] = {}
        """By keyspace, once it is restored: as in its position."""
        self.reports: deque[Progress] = deque()
        """For the applier's thread to pass on."""
        self.job = BackgroundCall(self._run)

    def _on_progress(self, progress: Progress) -> None:
        self._writer.check()
        self.reports.append(progress)

    def _run(self) -> list[str]:
        writer = self._writer
        cluster = dataclasses.replace(writer.cluster, on_progress=self._on_progress)
        saved = saved_states(cluster, self._location, [*map(stored_as, self.points.values())])
        states = {name: _state_at(saved, name, point) for name, point in self.points.items()}

        def note_expiries(manifest: Manifest) -> None:
            for keyspace in manifest.keyspaces:
                spans = [expiry_span(shard, dump_of(saved.repository, shard)) for shard in keyspace.shards]
                self.expiries[keyspace.name] = span_of(time_ms for span in spans for time_ms in span)

        if found := [*filter(None, states.values())]:
            request = RestoreRequest(
                None, None, None, replace=True, replicas=self._replicas, users=False, settings=False
            )
            keyspaces = Keyspaces(writer.site.client, create=lambda name, saved: None, drop=writer.drop_keyspace)
            restore_choice(cluster, Choice(saved, found), request, keyspaces, on_restored=note_expiries)
        return [name for name, state in states.items() if state is None]


def _state_at(saved: SavedStates, keyspace: str, point: str) -> KeyspaceState | None:
    """A time alone might select the restore point of another series or cluster."""
    stored = stored_as(point)
    for window in saved.windows:
        if window.points[0].series == stored.series and stored in window.points:
            state = saved.in_window(window, keyspace, stored.taken_ms)
            if state is not None and state.moment is not None and state.moment.objects[-1] == stored:
                return state
    return None
