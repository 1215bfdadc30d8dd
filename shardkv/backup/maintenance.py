"""Lists, verifies and prunes backups. None of this needs a cluster. All functions raise StorageError."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import nullcontext, suppress
from functools import partial

from shardkv.backup.format import MANIFEST, STARTED, Damage, SavedFile, name_in
from shardkv.backup.repository import Location, Repository, describe, open_objects
from shardkv.backup.results import Backup, OnProgress, Pruned, Verified
from shardkv.backup.transfer import Transfer, ignore
from shardkv.errors import InvalidArgument, StorageError

READERS = 4


def list_backups(location: Location) -> list[Backup]:
    """Return the backups, oldest first. A `complete` one has a valid manifest, and files of the right sizes."""
    repository = Repository(open_objects(location))
    return [_check(repository, id, repository.problem_of) for id in repository.ids]


def _check(repository: Repository, id: str, problem_of: Callable[[SavedFile], str]) -> Backup:
    if id not in repository.finished:
        return Backup(id, "incomplete")
    try:
        manifest = repository.manifest(id)
    except StorageError as error:
        return Backup(id, "damaged", problems=[str(error)])
    return describe(manifest, [*filter(None, map(problem_of, manifest.files.values()))])


def verify_backups(
    location: Location, id: str | None = None, *, quick: bool = False, on_progress: OnProgress | None = None
) -> Verified:
    """Read every file of all backups, or of backup `id`, and compare its SHA-256. `quick`: compare only sizes."""
    repository = Repository(open_objects(location))
    ids = repository.ids if id is None else [repository.find(id)]
    problems: dict[SavedFile, str] = {}
    for each in ids:
        with suppress(StorageError):  # reported below
            problems |= {file: repository.problem_of(file) for file in repository.manifest(each).files.values()}
    unread = [file for file, problem in problems.items() if not problem and not quick]
    transfer = Transfer("verifying", on_progress or ignore)

    def read(files: list[SavedFile]) -> None:
        for file in files:
            try:
                for chunk in repository.read(file):
                    transfer.count(len(chunk))
            except StorageError as error:
                problems[file] = error.message

    transfer.expect(sum(file.size for file in unread))
    transfer.run([partial(read, unread[first::READERS]) for first in range(READERS)])
    backups = [_check(repository, each, lambda file: problems.get(file, f"{file.name} was not read.")) for each in ids]
    return Verified({backup.state for backup in backups} - {"incomplete"} == {"complete"}, backups)


def prune_backups(
    location: Location, *, keep: int | None = None, ids: Iterable[str] = (), dry_run: bool = False
) -> Pruned:
    """Delete incomplete backups, those in `ids`, and all but the newest `keep` of each cluster; then unused files.

    Deletes nothing if a backup that would remain is damaged. Raises StoreLocked while a backup runs.
    """
    if keep is not None and keep < 1:
        raise InvalidArgument(f"Cannot keep {keep} backups.", hint="Keep at least one, or name those to delete.")
    objects = open_objects(location)
    if not Repository(objects).sizes:
        raise InvalidArgument(f"There are no backups in {objects.location}.")
    with nullcontext(lambda: None) if dry_run else objects.locked() as check_lock:
        repository = Repository(objects)
        kept, needed = _choose(repository, keep, {*map(repository.find, [ids] if isinstance(ids, str) else ids)})
        removed = [id for id in repository.ids if id not in kept]
        unused = sorted(repository.sizes.keys() - needed)
        manifests = {name_in(id, MANIFEST) for id in removed}
        if not dry_run:
            for first in (True, False):  # manifests first: none may outlive its files
                check_lock()
                objects.delete([name for name in unused if (name in manifests) is first])
        return Pruned(removed, kept, sum(repository.sizes[name] for name in unused))


def _choose(repository: Repository, keep: int | None, unwanted: set[str]) -> tuple[list[str], set[str]]:
    """Return the backups that remain, and their objects."""
    kept: list[str] = []
    needed: set[str] = set()
    by_cluster = Counter[str]()
    for id in [id for id in reversed(repository.finished) if id not in unwanted]:
        try:
            manifest = repository.manifest(id)
            by_cluster[manifest.cluster_id] += 1
            if keep is not None and by_cluster[manifest.cluster_id] > keep:
                continue
            for problem in filter(None, map(repository.problem_of, manifest.files.values())):
                raise Damage(problem)
        except Damage as error:
            error.hint = f"Nothing was deleted. To delete the damaged backup too, add `--id {id}`."
            raise
        kept.insert(0, id)
        needed |= {name_in(id, STARTED), name_in(id, MANIFEST), *manifest.files}
    return kept, needed


def unlock_backups(location: Location) -> bool:
    """Remove the lock of a backup or prune that was killed on another machine. Return whether there was one."""
    return open_objects(location).unlock()
