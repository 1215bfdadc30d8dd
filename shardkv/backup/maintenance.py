"""Lists and verifies backups, and removes locks. None of this needs a cluster. All functions raise StorageError."""

import hashlib
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise

from msgspec.structs import replace

from shardkv.backup.location.changes_format import Stored
from shardkv.backup.location.format import ENCRYPTED, BackupDamage, MissingObject, SavedFile
from shardkv.backup.location.key_file import KeyFile, with_key
from shardkv.backup.location.objects import Objects, Outage
from shardkv.backup.location.repository import (
    Location,
    Repository,
    describe,
    is_encrypted,
    open_objects,
    open_storage,
    unless_outage,
)
from shardkv.backup.location.series import StoredChanges
from shardkv.backup.location.series_ends import SeriesEnd, lost_ends, read_format_1_ends
from shardkv.backup.results import Backup, OnProgress, Period, Progress, Verified
from shardkv.backup.transfer import Transfer, ignore
from shardkv.errors import InvalidArgument, StorageError

READERS = 4
CHANGE_READERS = 16
"""Objects of changes are many and small."""


def list_backups(
    location: Location, *, on_progress: OnProgress | None = None, key_file: KeyFile | None = None
) -> list[Backup]:
    """Return the backups, oldest first.

    A `complete` one has a valid manifest, and files of the right sizes in which no command has found damage.
    """
    repository = Repository(open_objects(with_key(location, key_file), on_progress or ignore))
    return [found for id in repository.ids if (found := _check(repository, id, repository.known_error))]


def list_periods(
    location: Location, *, on_progress: OnProgress | None = None, key_file: KeyFile | None = None
) -> list[Period]:
    """Return the times that `restore_backup(at=...)` can restore, oldest first. Damaged changes cause a warning."""
    on_progress = on_progress or ignore
    objects, problems = open_objects(with_key(location, key_file), on_progress), list[str]()
    changes = StoredChanges(objects)
    windows = changes.windows(Repository(objects), problems) if changes.series else []
    for problem in problems:
        on_progress(Progress("verifying", warning=problem))
    return changes.periods(windows)


def _check(repository: Repository, id: str, error_of: Callable[[SavedFile], StorageError | None]) -> Backup | None:
    """None: `prune` has deleted the backup in the meantime."""
    if id not in repository.finished:
        return Backup(id, "incomplete")
    try:
        manifest = repository.manifest(id)
    except Outage:
        raise
    except StorageError as error:
        backup, errors = Backup(id, "complete"), [error]
    else:
        backup, errors = describe(manifest, []), [*filter(None, map(error_of, manifest.files.values()))]
    if not errors:
        return backup
    if repository.is_pruned(id):
        return None
    is_damaged = any(isinstance(error, BackupDamage) for error in errors)
    return replace(backup, state="damaged" if is_damaged else "unreadable", problems=[*map(str, errors)])


def verify_backups(
    location: Location,
    id: str | None = None,
    *,
    quick: bool = False,
    share: tuple[int, int] | None = None,
    on_progress: OnProgress | None = None,
    key_file: KeyFile | None = None,
) -> Verified:
    """Read every file of all backups and changes, or of backup `id`, and compare its SHA-256. `quick`: only sizes.

    `share`: (K, N) reads only the K-th of N shares of the files, and checks the others as `quick` does. A file always
    stays in its share, so the calls with K from 1 to N together read every file that exists throughout.

    The next backup copies the files again that are damaged or unreadable.
    """
    is_due = _chooser(share, quick=quick)
    on_progress = on_progress or ignore
    repository = Repository(open_objects(with_key(location, key_file), on_progress))
    ids = repository.ids if id is None else [repository.find(id)]
    errors = {} if quick else _read_all(repository, ids, Transfer("verifying", on_progress), is_due)
    repository.warn_of_unmarked(on_progress)

    def error_of(file: SavedFile) -> StorageError | None:
        if not is_due(file.name) or repository.problem_of(file):
            return repository.known_error(file)
        return errors.get(file, StorageError(f"{repository.location}/{file.name} was not read."))

    backups = [found for each in ids if (found := _check(repository, each, error_of))]
    failures = [] if id is not None else _check_changes(repository.objects, on_progress, is_due)
    is_ok = not failures and {backup.state for backup in backups} - {"incomplete"} == {"complete"}
    damaged = [error.message for error in failures if isinstance(error, BackupDamage)]
    unreadable = [error.message for error in failures if not isinstance(error, BackupDamage)]
    return Verified(is_ok, backups, damaged, unreadable, share)


def _chooser(share: tuple[int, int] | None, *, quick: bool) -> Callable[[str], bool]:
    """Return a function that says whether to read the file with a name. Raises InvalidArgument."""
    if share is None:
        return lambda name: not quick
    if quick:
        raise InvalidArgument("A quick check reads no files, so it has no shares.", hint="Pass only one of the two.")
    is_pair = isinstance(share, tuple | list) and [*map(type, share)] == [int, int]
    if not is_pair or not 1 <= share[0] <= share[1]:
        given = f"{share[0]} of {share[1]}" if is_pair else repr(share)
        raise InvalidArgument(f"A share is K of N, with K from 1 to N, not {given}.")
    number, count = share
    return lambda name: int.from_bytes(hashlib.sha256(name.encode()).digest()[:8]) % count == number - 1


def _check_changes(location: Objects, on_progress: OnProgress, is_due: Callable[[str], bool]) -> list[StorageError]:
    errors: list[StorageError] = []
    ends: list[SeriesEnd] = []
    damaged_ends: list[str] = []
    try:
        ends = read_format_1_ends(location, damaged_ends)
    except Outage:
        raise
    except StorageError as error:
        errors.append(error)
    changes = StoredChanges(location)
    ends += changes.ends.values()
    errors += [*map(BackupDamage, damaged_ends), *filter(None, [changes.ends_error])]
    if changes.series or ends:
        with unless_outage():  # a new listing: `prune` records the backups that it deletes before it deletes changes
            errors += map(BackupDamage, lost_ends(ends, changes.series, repository := Repository(location)).values())
            errors += map(BackupDamage, changes.lost_starts(repository))
    transfer, objects = Transfer("verifying", on_progress), [each for each in changes.sizes if is_due(each.name)]

    def read(share: list[Stored]) -> None:
        for stored in share:
            try:
                with suppress(MissingObject):  # `prune` is running
                    changes.read(stored)
            except Outage:
                raise
            except StorageError as error:
                errors.append(error)
            transfer.count(changes.sizes[stored])

    marked = [each for each in sorted(changes.damaged) if not is_due(each.name)]
    errors += [BackupDamage(f"{changes.location}/{each.name} is damaged.") for each in marked]
    if objects:
        transfer.expect(sum(changes.sizes[each] for each in objects))
        transfer.run([partial(read, objects[first::CHANGE_READERS]) for first in range(CHANGE_READERS)])
    for before, after in (pair for series in changes.series.values() for pair in pairwise(series)):
        if after.number > before.number + 1:
            errors.append(
                BackupDamage(f"Changes are missing between {changes.location}/{before.name} and the next ones.")
            )
    return errors


def _read_all(
    repository: Repository, ids: list[str], transfer: Transfer, is_due: Callable[[str], bool]
) -> dict[SavedFile, StorageError | None]:
    """Read one backup after another, and each file once."""
    errors: dict[SavedFile, StorageError | None] = {}
    files: dict[str, list[SavedFile]] = {}

    def read(share: list[SavedFile]) -> None:
        for file in share:
            errors[file] = None
            try:
                for chunk in repository.read(file):
                    transfer.count(len(chunk))
            except Outage:
                raise
            except StorageError as error:
                errors[file] = error

    for id in [id for id in ids if id in repository.finished]:
        with unless_outage():  # reported by the caller
            listed = repository.manifest(id).files.values()
            files[id] = [file for file in listed if is_due(file.name) and not repository.problem_of(file)]
    transfer.expect(sum(file.size for file in set[SavedFile]().union(*files.values())))
    for id, its_files in files.items():
        if unread := [file for file in its_files if file not in errors]:
            with repository.held(id) as exists:
                if exists:
                    transfer.run([partial(read, unread[first::READERS]) for first in range(READERS)])
    return errors


def unlock_backups(
    location: Location, *, on_progress: OnProgress | None = None, on_holder: Callable[[str, bool], object] | None = None
) -> bool:
    """Remove the lock of a backup, prune or follow that was killed on another machine. Return whether there was one.

    `on_holder` first gets a description of its holder, and whether that may still run. Raise an error in it to cancel.
    """
    storage = open_storage(location, on_progress or ignore)
    if is_encrypted(storage):  # its locks need no key
        storage = open_storage(location, on_progress or ignore, ENCRYPTED)
    return storage.unlock(on_holder or (lambda holder, may_run: None))
