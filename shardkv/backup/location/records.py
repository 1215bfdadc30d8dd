"""The records of a location: what `create` and `prune` left in it, so that `prune` can tell absent from deleted.

Invariant: whatever step a command is killed at, each table is in a manifest, or an `open` or `deleting` record explains
it. format.py lists the records.
"""

from collections.abc import Collection, Iterator

from shardkv.backup.location import format
from shardkv.backup.location.format import COMPLETE, DELETING, OPEN, STRAYS, name_in, record_of
from shardkv.backup.location.repository import Repository
from shardkv.backup.results import OnProgress, Progress
from shardkv.base.units import counted

FORCE = "`--force` deletes what the visible backups do not use."


def open_backup(repository: Repository, id: str, on_progress: OnProgress) -> None:
    """Record the start of a backup. Requires: the lock."""
    objects, readable = repository.objects, repository.readable_manifests()
    if len(readable) == len(repository.finished) and not _untraced(repository) and _strays(repository):
        objects.write(record_of(id, STRAYS), [])  # this backup may use them, which would hide the doubt
        warning = f"{repository.location} has tables of no known backup. Check whether manifests are missing."
        on_progress(Progress("preparing", warning=warning))
    for each in readable:
        if each not in repository.records[COMPLETE] and not _has_lost_its_record(repository, each):
            objects.write(record_of(each, COMPLETE), [])
    objects.write(record_of(id, OPEN), [])
    objects.write(name_in(id, format.STARTED), [format.STARTED_TEXT])


def doubts(repository: Repository, unwanted: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield each sign that a backup may be out of sight, and what to do. `unwanted`: the backups named for deletion."""
    location, untraced = repository.location, _untraced(repository)
    for link in repository.objects.links():
        yield f"{link} is a symbolic link, so backups may be out of sight.", f"Move the files back. {FORCE}"
    for id in repository.ids:
        if id in unwanted:
            continue
        manifest = f"{location}/{name_in(id, format.MANIFEST)}"
        if id in repository.finished and not repository.has_manifest(id):
            yield f"{manifest} is missing.", f"Put it back. If that backup is lost, delete its rest with `--id {id}`."
        elif id in untraced:
            yield (
                f"{manifest} is missing, and no record says that the backup was interrupted.",
                f"Put it back. If the backup was interrupted or is lost, delete its rest with `--id {id}`.",
            )
        elif _has_lost_its_record(repository, id):
            yield f"{location}/{record_of(id, COMPLETE)} is missing.", f"Put it back, with all other files. {FORCE}"
    advice = f"Put their manifests back in {location}/{format.BACKUPS}. {FORCE}"
    for id in sorted(repository.records[STRAYS]):
        yield f"Backup {id} found tables in {location} that belonged to no known backup.", advice
    is_all_known = not untraced and len(repository.readable_manifests()) == len(repository.finished)
    if is_all_known and (strays := _strays(repository)):
        yield f"{location} has {counted(len(strays), 'table')} of no known backup, such as {min(strays)}.", advice


def _has_record(repository: Repository, id: str) -> bool:
    return any(id in repository.records[kind] for kind in (OPEN, COMPLETE, DELETING))


def _untraced(repository: Repository) -> list[str]:
    """Return the backups with neither manifest nor record. Version 0.2.0 left such ones when it was killed."""
    return [id for id in repository.ids if not repository.has_manifest(id) and not _has_record(repository, id)]


def _has_lost_its_record(repository: Repository, id: str) -> bool:
    return bool(repository.sizes.get(name_in(id, format.STARTED))) and not _has_record(repository, id)


def _strays(repository: Repository) -> set[str]:
    """Return the tables that neither a readable manifest nor an interrupted command accounts for."""
    if repository.records[OPEN] or repository.records[DELETING]:
        return set()
    tables = {name for name in repository.sizes if name.startswith(format.TABLES) and not name.endswith(format.PART)}
    return tables.difference(*(manifest.files for manifest in repository.readable_manifests().values()))
