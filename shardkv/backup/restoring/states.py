"""`SavedStates`: the backups and moments in a location, by cluster and keyspace, as of one listing."""

from collections.abc import Collection, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import cached_property

from msgspec.structs import replace

from shardkv.backup.cluster import Cluster
from shardkv.backup.location.changes_format import Stored, Versions
from shardkv.backup.location.format import BackupDamage, Manifest, SavedKeyspace, number_of
from shardkv.backup.location.objects import Objects, Outage
from shardkv.backup.location.repository import Repository
from shardkv.backup.location.series import RecoveryWindow, RestorableMoment, StoredChanges
from shardkv.backup.location.series_ends import lost_ends
from shardkv.backup.location.series_parts import changes_to_restore
from shardkv.backup.restoring.replay import ChangesReplay, Spool
from shardkv.backup.times import format_time
from shardkv.control.recovery.terms import FOREIGN_TERM_GAP, skip_terms
from shardkv.errors import StorageError, UnsupportedFormat
from shardkv.topology.documents import KEYSPACES, Loss


@dataclass(frozen=True)
class KeyspaceState:
    """One keyspace as of a backup, or of a moment that builds on it."""

    keyspace: str
    backup: Manifest
    moment: RestorableMoment | None = None
    term_min: int = 0
    """For a moment: the highest `term_min` of the keyspace's shards, which is constant in a recovery window."""

    @property
    def taken_ms(self) -> int:
        return (self.moment or self.backup).taken_ms

    @property
    def source(self) -> str:
        """Identifies its data. The time of a moment does not: it grows while the keyspace is unchanged."""
        stored = self.backup if self.moment is None else self.moment.objects[-1]
        return f"{self.backup.cluster_id}/{stored.taken_ms}/{self.keyspace}"

    @property
    def saved(self) -> SavedKeyspace:
        return next(each for each in self.backup.keyspaces if each.name == self.keyspace)

    @property
    def versions(self) -> Versions:
        return Versions.of_backup(self.saved) if self.moment is None else self.moment.point.keyspaces[self.keyspace]

    @property
    def losses(self) -> list[Loss]:
        """The losses whose keys it lacks. A series starts after each loss, so its backups know of all."""
        point_versions = None if self.moment is None else self.moment.point.losses
        return self.saved.losses if point_versions is None else point_versions

    @property
    def option(self) -> str:
        """The option of `restore` that selects it."""
        return f"--id {self.backup.id}" if self.moment is None else f"--at {format_time(self.taken_ms)}"

    def is_before(self, loss: Loss) -> bool:
        """Requires: the loss is of the same cluster."""
        return (self.backup.term if self.moment is None else self.term_min) < loss.term


def states_of(backup: Manifest) -> list[KeyspaceState]:
    return [KeyspaceState(each.name, backup) for each in backup.keyspaces]


class SavedStates:
    """Reads the changes only when it needs them. All methods raise StorageError.

    `points`: list only the changes that restore these, which are of different series.
    """

    def __init__(self, objects: Objects, cluster: Cluster, points: Collection[Stored] | None = None) -> None:
        self._points = points
        self._objects = objects
        self._cluster = cluster
        self.location = objects.location
        self.repository = Repository(objects)
        self.problems: list[str] = []
        """Why some changes cannot be restored. `windows` adds them."""
        self.unreadable: dict[str, StorageError] = {}
        """The backups that may be intact, but whose manifests could not be read. `backups` adds them."""

    @cached_property
    def changes(self) -> StoredChanges:
        if self._points is None:
            return StoredChanges(self._objects)
        return changes_to_restore(self._objects, self.repository, self._points)

    @cached_property
    def windows(self) -> list[RecoveryWindow]:
        changes = self.changes
        self.repository = Repository(self._objects)  # listed after the changes, it has all that they build on
        return changes.windows(self.repository, self.problems)

    @cached_property
    def backups(self) -> list[Manifest]:
        """Oldest first."""
        found = []
        for id in self.repository.finished:
            try:
                with suppress(BackupDamage, UnsupportedFormat):  # neither could be restored
                    found.append(self.repository.manifest(id))
            except Outage:
                raise
            except StorageError as error:
                self.unreadable[id] = error
        return found

    def all_problems(self) -> list[str]:
        """Return why something later than the latest state may have been stored."""
        _ = self.windows  # reading them finds the problems
        lost = lost_ends(self.changes.ends.values(), self.changes.series, self.repository)
        problems = [*lost.values(), *self.problems]
        usable = [number_of(backup.id) for backup in self.backups]
        newer = [id for id in self.repository.finished if number_of(id) > max(usable, default=0)]
        return [*problems, *(f"The manifest of backup {id} cannot be used." for id in newer)]

    def combined(self, states: Collection[KeyspaceState], spool: Spool) -> tuple[Manifest, ChangesReplay | None]:
        """Return states of different keyspaces as one backup, and the replay that must load its changes.

        Its id, users and settings are those of the newest backup that it uses.
        """
        moments = {state.keyspace: state.moment for state in states if state.moment is not None}
        replay = ChangesReplay(self.changes, moments, spool) if moments else None
        replayed = {} if replay is None else {each.name: each for each in replay.manifest.keyspaces}
        manifest = replace(
            max((state.backup for state in states), key=lambda backup: number_of(backup.id)),
            taken_ms=max(replay.manifest.taken_ms if replay and state.moment else state.taken_ms for state in states),
            term=max(0 if replay is None else replay.manifest.term, *(state.backup.term for state in states)),
            keyspaces=[replayed.get(state.keyspace, state.saved) for state in states],
        )
        return manifest, replay

    def with_documents(self, manifest: Manifest, states: Collection[KeyspaceState]) -> Manifest:
        """Give a combined backup the users and settings of its latest state (F15)."""
        moment = max(states, key=lambda state: state.taken_ms).moment
        try:
            documents = None if moment is None else self.changes.documents(moment)
        except BackupDamage as error:
            hint = "Nothing was changed. Leave out --users and --settings, or restore another time."
            raise StorageError(f"The users and settings of that moment are lost: {error.message}", hint=hint) from error
        if documents is None:
            return manifest
        caches = [key.removeprefix(KEYSPACES) for key in documents if key.startswith(KEYSPACES)]
        return replace(manifest, documents=documents, caches=caches)

    # One cluster

    def backups_of(self, cluster_id: str) -> list[Manifest]:
        return [backup for backup in self.backups if backup.cluster_id == cluster_id]

    def windows_of(self, cluster_id: str) -> list[RecoveryWindow]:
        return [window for window in self.windows if window.cluster_id == cluster_id]

    def in_window(
        self, window: RecoveryWindow, keyspace: str, at_ms: int, id: str | None = None
    ) -> KeyspaceState | None:
        """Return the last moment up to a time, on top of backup `id` or the newest possible one."""
        moment = self.changes.moment(self.repository, window, at_ms, id)
        return (
            None if moment is None else KeyspaceState(keyspace, moment.manifest, moment, window.identities[keyspace][1])
        )

    def last(
        self, cluster_id: str, keyspace: str, *, before: Loss | None = None, first_id: int = 0, until_ms: int = 0
    ) -> KeyspaceState | None:
        """Return the newest state of a keyspace: of all, `before` a loss, or up to a time.

        `first_id`: skip the states of other keyspaces that have had this name. A restore replaces a keyspace too.
        """

        def fits(state: KeyspaceState, saved_id: int) -> bool:
            is_same = not first_id or saved_id in (0, first_id)  # backups of 0.3.0 do not record it
            is_in_time = not until_ms or state.taken_ms <= until_ms
            return is_same and is_in_time and (before is None or state.is_before(before))

        windows = [each for each in self.windows_of(cluster_id) if keyspace in each.keyspaces]
        moments = (
            state
            for each in reversed(windows)
            if (state := self.in_window(each, keyspace, each.to_ms)) and fits(state, each.identities[keyspace][0])
        )
        backups = (
            state
            for each in reversed(self.backups_of(cluster_id))
            for state in states_of(each)
            if state.keyspace == keyspace and fits(state, state.saved.first_id)
        )
        found = [state for state in (next(moments, None), next(backups, None)) if state is not None]
        return max(found, key=lambda state: state.taken_ms, default=None)

    def keyspaces(self, cluster_id: str, until_ms: float = float("inf")) -> list[str]:
        """Return the keyspaces that a cluster may have had at its end, or at a time.

        One whose changes end early may have been dropped, or unavailable. Only a later backup or restore point shows
        which.
        """
        backups = [each for each in self.backups_of(cluster_id) if each.taken_ms <= until_ms]
        if not backups:
            return []
        later = [
            each
            for each in self.windows_of(cluster_id)
            if each.from_ms <= until_ms and each.to_ms >= backups[-1].taken_ms
        ]
        names = {*(each.name for each in backups[-1].keyspaces), *backups[-1].omitted}
        names.update(name for each in later for name in each.keyspaces)
        points = [(stored.taken_ms, stored) for each in later for stored in each.points if stored.taken_ms <= until_ms]
        if points and max(points)[0] >= backups[-1].taken_ms:
            point = self.changes.header(max(points)[1]).point
            names = names if point is None or point.existing is None else {*point.existing}
        return sorted(names)

    def latest(self, cluster_id: str) -> list[KeyspaceState]:
        return [state for name in self.keyspaces(cluster_id) if (state := self.last(cluster_id, name))]

    def last_ms(self, cluster_id: str) -> int:
        moments = [window.to_ms for window in self.windows_of(cluster_id)]
        return max([*moments, *(backup.taken_ms for backup in self.backups_of(cluster_id))])

    def has_data(self, cluster_id: str) -> bool:
        """Return whether any key of a cluster was ever stored."""
        if any(backup.files for backup in self.backups_of(cluster_id)):
            return True
        if not (states := self.latest(cluster_id)):
            return False
        with closing(Spool()) as spool:
            manifest, replay = self.combined(states, spool)
            if replay is not None:
                replay.load(
                    [state.keyspace for state in states if state.moment],
                    b"",
                    self._cluster.on_progress,
                    self._cluster.limits(),
                )
            return any(shard.size for keyspace in manifest.keyspaces for shard in keyspace.shards)

    # Several clusters

    def clusters(self) -> list[str]:
        return [*dict.fromkeys(backup.cluster_id for backup in self.backups)]

    def with_data(self, clusters: Iterable[str]) -> list[str]:
        """Leave out the clusters that have stored no key, unless that is all of them."""
        found = [*clusters]
        return found if len(found) < 2 else [*filter(self.has_data, found)] or found

    def has_ended_before(self, cluster_id: str, other: str) -> bool:
        return self.last_ms(cluster_id) < self.backups_of(other)[0].taken_ms

    def was_restored_into(self, cluster_id: str, other: str) -> bool:
        """Return whether the other cluster has continued with all keyspaces of this one, as far as its backups show.

        Only a restore from another cluster makes the terms jump that far.
        """
        term = skip_terms(self.backups_of(cluster_id)[0].term, FOREIGN_TERM_GAP)
        later = [each for each in self.backups_of(other) if each.term >= term]
        names = {keyspace.name for backup in later for keyspace in backup.keyspaces}
        return bool(later) and self.last_ms(cluster_id) < later[0].taken_ms and names >= {*self.keyspaces(cluster_id)}
