"""Deletes old backups, the files that no other one uses, and the changes before the oldest one.

Invariants: nothing is deleted while a backup may be out of sight (records.py), or while one that would remain is not
known to be usable. A backup that is being read remains. No manifest outlives its files.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress

from shardkv.backup.location.format import (
    COMPLETE,
    DELETING,
    MANIFEST,
    STARTED,
    BackupDamage,
    Manifest,
    name_in,
    record_of,
)
from shardkv.backup.location.key_file import KeyFile, with_key
from shardkv.backup.location.objects import Objects, Outage
from shardkv.backup.location.records import doubts
from shardkv.backup.location.repository import Location, Repository, open_objects
from shardkv.backup.location.s3_address import S3Address
from shardkv.backup.location.series import StoredChanges
from shardkv.backup.location.series_ends import obsolete_ends
from shardkv.backup.results import OnProgress, Pruned
from shardkv.backup.transfer import ignore
from shardkv.errors import DiskFull, InvalidArgument, StorageError, UnsupportedFormat

DELETES_PER_LOCK_CHECK = 1000


def prune_backups(
    location: Location,
    *,
    keep: int | None = None,
    ids: Iterable[str] = (),
    dry_run: bool = False,
    force: bool = False,
    on_progress: OnProgress | None = None,
    key_file: KeyFile | None = None,
    without_lock: bool = False,
) -> Pruned:
    """Delete incomplete backups, those in `ids`, and all but the newest `keep` of each cluster.

    Files that no remaining backup uses are deleted too, and so are the stored changes before the oldest one.

    The backups that `follow` took do not count, and remain unless they are older than all of those `keep`. A backup of
    some keyspaces counts only among their backups, and never displaces a whole one. While the newest backup of a
    keyspace lacks lost keys, the last one before that loss remains too, as does one that a restore or verify is
    reading.

    Raises StorageError, and deletes nothing, if a backup that would remain is damaged, or if files of the location are
    unaccounted for. `force`: continue in the latter case, which destroys all backups whose manifest is missing. Raises
    StoreLocked while a backup runs, and DiskFull if the location is too full to store the lock. `without_lock`: then
    start without it, and take it as soon as there is room. Other holders and readers are still respected.
    """
    if keep is not None and keep < 1:
        raise InvalidArgument(f"Cannot keep {keep} backups.", hint="Keep at least one, or name those to delete.")
    objects = open_objects(with_key(location, key_file), on_progress or ignore)
    if not (repository := Repository(objects)).sizes and not repository.ids:
        raise InvalidArgument(f"There are no backups in {objects.location}.")
    check_lock: Callable[[], None]
    with nullcontext(lambda: None) if dry_run else _locked(objects, may_lack=without_lock) as check_lock:
        repository = Repository(objects)
        unwanted = {*map(repository.find, [ids] if isinstance(ids, str) else ids)}
        if force:
            unwanted |= {id for id in repository.finished if not repository.has_manifest(id)}
        else:
            for problem, advice in doubts(repository, unwanted):
                raise StorageError(problem, hint=f"Nothing was deleted. {advice}")
        retention = _Retention(keep)
        retained = _retained(repository, retention, unwanted)
        expired = [id for id in repository.ids if id not in retained]
        spared = objects.being_read(expired)
        if not dry_run:
            check_lock()
            if S3Address.parse(objects.location):  # if its keys may not delete, the records would only do harm
                objects.delete([record_of(id, "trial") for id in expired[:1]])
            _record(repository, COMPLETE, retained)
            _record(repository, DELETING, {*expired} - spared)
            spared |= objects.being_read(expired)  # a reader that comes later than this sees the record
        spared = {id for id in spared if repository.has_manifest(id)}
        kept = [id for id in repository.ids if id in retained or id in spared]
        needed = {name for id in kept for name in (name_in(id, STARTED), name_in(id, MANIFEST))}
        needed.update(*(repository.manifest(id).files for id in kept))
        removed, unused = [id for id in expired if id not in spared], sorted(repository.sizes.keys() - needed)
        clusters = {manifest.cluster_id for id, manifest in repository.readable_manifests().items() if id in removed}
        changes = StoredChanges(objects).obsolete([*map(repository.manifest, kept)], clusters)
        if not dry_run:
            _record(repository, COMPLETE, spared)
            _delete(repository, [*obsolete_ends(objects, kept), *changes], removed, unused, sorted(spared), check_lock)
        changes_bytes = sum(changes.values())
        freed_bytes = changes_bytes + sum(repository.sizes[name] for name in unused)
        before_loss = [id for id in kept if id in retention.before_loss]
        regular = [id for id in kept if id in retained and id not in before_loss]
        uncounted = [id for id in regular if keep is not None and not _counts(repository.manifest(id))]
        return Pruned(removed, kept, freed_bytes, sorted(spared), changes_bytes, uncounted, before_loss)


@contextmanager
def _locked(objects: Objects, *, may_lack: bool) -> Iterator[Callable[[], None]]:
    """Yield the check of the lock. If that `may_lack`, each check tries to take it, and so notices another holder."""
    with ExitStack() as stack:
        check_held: Callable[[], None] | None = None

        def check() -> None:
            nonlocal check_held
            try:
                if check_held is None:
                    check_held = stack.enter_context(objects.locked())
                else:
                    check_held()
            except DiskFull as error:
                if not may_lack:
                    error.hint = "The lock needs room too. Free some space, or repeat this command with --without-lock."
                    raise

        check()
        yield check


def _counts(manifest: Manifest) -> bool:
    """Whether a backup counts towards `keep` for all keyspaces. A few new keyspaces must not use that up."""
    return not manifest.by_follow and not manifest.omitted


class _Retention:
    """Counts backups, the newest first."""

    def __init__(self, keep: int | None) -> None:
        self._keep = keep
        self._whole = Counter[str]()
        self._partial = Counter[tuple[str, str]]()
        self._loss_terms: dict[tuple[str, str], set[int]] = {}
        """By cluster and keyspace: the terms of the losses for which no earlier backup has been found yet."""
        self.before_loss: set[str] = set()
        """The backups that were admitted only for their lost keys."""

    def admits(self, manifest: Manifest) -> bool:
        is_recent = self._count(manifest)
        has_lost_keys = self._trace_losses(manifest, is_recent=is_recent)
        if has_lost_keys and not is_recent:
            self.before_loss.add(manifest.id)
        return is_recent or has_lost_keys

    def _trace_losses(self, manifest: Manifest, *, is_recent: bool) -> bool:
        """Return whether `restore --lost` needs this backup, as far as the newest one of each keyspace shows."""
        is_needed = False
        for saved in manifest.keyspaces:
            keyspace = manifest.cluster_id, saved.name
            own = {loss.term for loss in saved.losses}
            if keyspace not in self._loss_terms:
                self._loss_terms[keyspace] = own if is_recent else set()
            elif later := {term for term in self._loss_terms[keyspace] if manifest.term < term}:
                self._loss_terms[keyspace] = (self._loss_terms[keyspace] - later) | own
                is_needed = True
        return is_needed

    def _count(self, manifest: Manifest) -> bool:
        """Return whether it is among the newest `keep`."""
        keyspaces = [(manifest.cluster_id, each.name) for each in manifest.keyspaces]
        newer = self._whole[manifest.cluster_id]
        if _counts(manifest):
            self._whole[manifest.cluster_id] += 1
        else:
            newer += min((self._partial[keyspace] for keyspace in keyspaces), default=0)
            self._partial.update([] if manifest.by_follow else keyspaces)
        return self._keep is None or newer < self._keep


def _retained(repository: Repository, retention: _Retention, unwanted: set[str]) -> set[str]:
    """Return the backups that the retention keeps. Raises StorageError if one of them may be unusable."""
    retained: set[str] = set()
    for id in [id for id in reversed(repository.finished) if id not in unwanted]:
        try:
            manifest = repository.manifest(id)
            if not retention.admits(manifest):
                continue
            for file in manifest.files.values():
                if isinstance(known := repository.known_error(file), BackupDamage):
                    raise known
                if known is not None:  # that failure may have passed
                    deque(repository.read(file), maxlen=0)
        except Outage, UnsupportedFormat:
            raise
        except StorageError as error:
            advice = f"To delete the damaged backup too, add `--id {id}`."
            if not isinstance(error, BackupDamage):
                advice = error.hint or f"To delete the unreadable backup too, add `--id {id}`."
            error.hint = f"Nothing was deleted. {advice}"
            raise
        retained.add(id)
    return retained


def _record(repository: Repository, kind: str, ids: set[str]) -> None:
    with suppress(DiskFull):  # pruning is the remedy for that
        for id in sorted(ids - repository.records[kind]):
            repository.objects.write(record_of(id, kind), [])


def _delete(
    repository: Repository,
    changes: list[str],
    removed: list[str],
    unused: list[str],
    spared: list[str],
    check_lock: Callable[[], None],
) -> None:
    remaining = repository.sizes.keys() - {*unused}
    manifests = {name_in(id, MANIFEST) for id in removed}
    explanations = {record_of(id, kind) for kind, ids in repository.records.items() if kind != COMPLETE for id in ids}
    steps = (
        changes,  # first, while the manifests that say whose they are still exist
        [record_of(id, DELETING) for id in spared] + [record_of(id, COMPLETE) for id in removed],
        sorted(manifests),
        [name for name in unused if name not in manifests],
        sorted(mark for mark in repository.marks if mark.rpartition(".")[0] not in remaining),
        sorted(explanations | {record_of(id, DELETING) for id in removed}),
    )
    for names in steps:
        for first in range(0, len(names), DELETES_PER_LOCK_CHECK):
            check_lock()
            repository.objects.delete(names[first : first + DELETES_PER_LOCK_CHECK])
