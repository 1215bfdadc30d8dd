"""`Repository`: the backups in a location, as of one listing of its objects."""

import hashlib
import os
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import chain

from shardkv.backup.location import format
from shardkv.backup.location.format import BackupDamage, Manifest, MissingObject, SavedFile
from shardkv.backup.location.key_file import KEY_VARIABLE, KeyedLocation
from shardkv.backup.location.objects import Directory, Objects, ObjectStorage, Outage
from shardkv.backup.location.s3_address import S3Address
from shardkv.backup.results import Backup, OnProgress, Progress
from shardkv.backup.transfer import ignore
from shardkv.base.extras import install_command, require_extras
from shardkv.errors import InvalidArgument, StorageError
lazy from shardkv.backup.location.encrypted import EncryptedObjects
lazy from shardkv.backup.location.s3 import Bucket

Location = str | os.PathLike[str]


def open_objects(location: Location, on_progress: OnProgress = ignore) -> Objects:
    """Raises InvalidArgument if the location is invalid, or lacks its key (see `with_key`); StorageError."""
    if isinstance(location, KeyedLocation):
        require_extras(["encryption"])
        return EncryptedObjects(open_storage(location, on_progress, format.ENCRYPTED), location, on_progress)
    storage = open_storage(location, on_progress)
    if is_encrypted(storage):
        raise InvalidArgument(
            f"{storage.location} is encrypted, but no key was given.",
            hint=f"Pass its key with --key-file, or in Python with key_file, or set {KEY_VARIABLE}.",
        )
    return storage


def is_encrypted(storage: ObjectStorage) -> bool:
    """Return False too if the marker is unreadable: the barred locks then prevent a plain backup."""
    with unless_outage():
        storage.read_whole(format.MARKER, format.MARKER_BYTES_MAX)
        return True
    return False


def open_storage(location: Location, on_progress: OnProgress, suffix: str = "") -> ObjectStorage:
    """Raises InvalidArgument if the location is neither a path nor an S3 address."""
    text = os.fspath(location)
    if address := S3Address.parse(text):
        try:
            bucket_class = Bucket
        except ImportError as error:
            raise InvalidArgument("S3 needs the package obstore.", hint=f"Run `{install_command('s3')}`.") from error
        return bucket_class(address, on_progress, suffix)
    if not text or "\0" in text or re.match(r"\w\w+:/", text):
        raise InvalidArgument(f"{text!r} is not a location for backups.", hint="Use a directory or s3://BUCKET/PREFIX.")
    return Directory(os.path.expanduser(text), suffix)


class Repository:
    """All methods raise StorageError."""

    def __init__(self, objects: Objects) -> None:
        self.objects = objects
        self.location = objects.location
        listed: dict[str, int] = {}
        for prefix in (format.RECORDS, format.BACKUPS, format.TABLES):  # the reverse of the order of their creation
            listed |= objects.sizes(prefix)
        own = [found for name in listed if (found := format.OWN_NAME.fullmatch(name))]
        self.sizes = {found[0]: listed[found[0]] for found in own}
        self.marks = {name for name in listed if format.MARK_NAME.fullmatch(name)}
        self.records: dict[str, set[str]] = defaultdict(set)
        """The ids that have each kind of record."""
        for record in filter(None, map(format.RECORD_NAME.fullmatch, listed)):
            self.records[record["kind"]].add(record["id"])
        complete, deleting = self.records[format.COMPLETE], self.records[format.DELETING]
        ids = {found["id"] for found in own if found["id"]} | complete
        self.ids = sorted(ids, key=lambda id: (format.number_of(id), id))
        """Oldest first."""
        self.finished = [id for id in self.ids if (self.has_manifest(id) or id in complete) and id not in deleting]
        """The ids that have a manifest, or should have one."""
        self.failed: dict[str, StorageError] = {}
        """The files that `read` found damaged or could not read, and for which it could leave no mark."""
        self._manifests: dict[str, Manifest] = {}
        self._too_late: set[str] = set()

    @property
    def last_number(self) -> int:
        """The highest number of a backup that has started."""
        return max(map(format.number_of, chain(self.ids, *self.records.values())), default=0)

    def has_manifest(self, id: str) -> bool:
        return format.name_in(id, format.MANIFEST) in self.sizes

    @contextmanager
    def held(self, id: str) -> Iterator[bool]:
        """Keep `prune` from deleting a backup. Yields False if it was too late for that.

        This announces itself and then checks for `prune`, which does the same in turn, so one of them sees the other.
        """
        with self.objects.reading(id):
            if self.is_pruned(id):
                self._too_late.add(id)
            yield id not in self._too_late

    def is_pruned(self, id: str) -> bool:
        """Return whether `prune` has started to delete a finished backup since the listing."""
        records = self.objects.sizes(format.RECORDS)
        if id in self._too_late or format.record_of(id, format.DELETING) in records:
            return True
        if format.record_of(id, format.COMPLETE) in records:
            return False
        if format.name_in(id, format.MANIFEST) in self.objects.sizes(f"{format.BACKUPS}/{id}"):
            return False
        return bool(records or self.objects.sizes(format.BACKUPS))  # else the whole location may be out of sight

    def find(self, id: str | None) -> str:
        """Return the backup with this id or number; by default the newest finished one. Raises InvalidArgument."""
        matches = self.finished if id is None else [each for each in self.ids if _is_named(each, id)]
        if not matches:
            what = "complete backup" if id is None else f"backup {id!r}"
            raise InvalidArgument(f"There is no {what} in {self.location}.", hint="See `shardkv backup list LOCATION`.")
        return matches[-1]

    def manifest(self, id: str) -> Manifest:
        if id not in self._manifests:
            self._manifests[id] = self._read_manifest(id)
        return self._manifests[id]

    def _read_manifest(self, id: str) -> Manifest:
        name = format.name_in(id, format.MANIFEST)
        if id not in self.finished and name not in self.sizes:
            raise BackupDamage(f"Backup {id} is incomplete: it has no manifest.")
        if name not in self.sizes:
            raise MissingObject(f"{self.location}/{name} is missing.")
        if self.sizes[name] > format.MANIFEST_BYTES_MAX:
            raise BackupDamage(f"{self.location}/{name} is too large to be a manifest.")
        manifest = format.decode_manifest(b"".join(self.objects.read(name)), f"{self.location}/{name}")
        if manifest.id != id:
            raise BackupDamage(f"{self.location}/{name} is the manifest of backup {manifest.id!r}.")
        return manifest

    def readable_manifests(self) -> dict[str, Manifest]:
        """Return the manifests of the finished backups, oldest first, without those that cannot be used."""
        found = {}
        for id in self.finished:
            with unless_outage():
                found[id] = self.manifest(id)
        return found

    def problem_of(self, file: SavedFile) -> str:
        """Return what is wrong with the size of a file in the listing, if anything."""
        size = self.sizes.get(file.name)
        if size is None:
            return f"{self.location}/{file.name} is missing."
        return "" if size == file.size else f"{self.location}/{file.name} has {size:,} bytes instead of {file.size:,}."

    def known_error(self, file: SavedFile) -> StorageError | None:
        """Return what the listing or an earlier command has shown to be wrong with a file."""
        if problem := self.problem_of(file):
            return BackupDamage(problem)
        if file.name + format.DAMAGED in self.marks:
            return self._mismatch(file)
        if file.name + format.UNREAD in self.marks:
            return StorageError(f"{self.location}/{file.name} could not be read by the last `verify` or `restore`.")
        return None

    def _mismatch(self, file: SavedFile) -> BackupDamage:
        return BackupDamage(f"{self.location}/{file.name} is damaged: it does not match its checksum.")

    def read(self, file: SavedFile) -> Iterator[bytes]:
        """Yield the contents of a file. Raises BackupDamage, at the latest after the last chunk, if they are wrong.

        A failure leaves a mark beside the file, so that no new backup relies on it. A success removes the mark.
        """
        digest, size = hashlib.sha256(), 0
        try:
            for chunk in self.objects.read(file.name):
                digest.update(chunk)
                if (size := size + len(chunk)) > file.size:
                    raise self._mismatch(file)
                yield chunk
            if digest.hexdigest() != file.sha256:
                raise self._mismatch(file)
        except MissingObject, Outage:
            raise
        except StorageError as error:
            try:
                self.objects.write(
                    file.name + (format.DAMAGED if isinstance(error, BackupDamage) else format.UNREAD), []
                )
            except StorageError:
                self.failed[file.name] = error
            raise
        self.unmark(file.name)

    def unmark(self, name: str) -> None:
        with suppress(StorageError):  # a mark that remains only causes another check
            if marks := self.marks & {name + format.DAMAGED, name + format.UNREAD}:
                self.objects.delete(sorted(marks))
                self.marks -= marks

    def warn_of_unmarked(self, on_progress: OnProgress) -> None:
        if self.failed:
            text = (
                f"Cannot record in {self.location} that {min(self.failed)} is unusable, so new backups would share it."
            )
            on_progress(Progress("verifying", warning=f"{text} Run `shardkv backup create --full LOCATION`."))

    def write(self, name: str, chunks: Iterable[bytes]) -> SavedFile:
        digest, size = hashlib.sha256(), 0

        def hashed() -> Iterator[bytes]:
            nonlocal size
            for chunk in chunks:
                digest.update(chunk)
                size += len(chunk)
                yield chunk

        if not format.OWN_NAME.fullmatch(name):
            raise InvalidArgument(f"{name!r} cannot name a file of a backup.")
        self.objects.write(name, hashed())
        return SavedFile(name, size, digest.hexdigest())


@contextmanager
def unless_outage() -> Iterator[None]:
    """Suppress a StorageError that concerns only one object."""
    try:
        yield
    except Outage:
        raise
    except StorageError:
        pass


def _is_named(id: str, given: str) -> bool:
    return given.lstrip("0") in (id.lstrip("0"), str(format.number_of(id)))


def describe(manifest: Manifest, problems: list[str]) -> Backup:
    return Backup(
        manifest.id,
        "damaged" if problems else "complete",
        manifest.taken_ms,
        manifest.cluster_id,
        [keyspace.name for keyspace in manifest.keyspaces],
        sum(file.size for file in manifest.files.values()),
        manifest.copied_bytes,
        manifest.pause_ms,
        problems,
        omitted=manifest.omitted,
        caches=manifest.caches,
    )
