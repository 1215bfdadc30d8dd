"""`Repository`: the backups in a location, as of one listing of its objects."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable, Iterator

from shardkv.backup import format
from shardkv.backup.format import Damage, Manifest, SavedFile
from shardkv.backup.objects import Directory, Objects
from shardkv.backup.results import Backup
from shardkv.errors import InvalidArgument
from shardkv.extras import install_command

Location = str | os.PathLike[str]

MANIFEST_BYTES_MAX = 1 << 30


def open_objects(location: Location) -> Objects:
    """Raises InvalidArgument if the location is neither a path nor an S3 address."""
    text = os.fspath(location)
    if address := re.fullmatch(r"s3://([\w.-]+)(?:/(.*))?", text, re.ASCII):
        try:
            from shardkv.backup.s3 import Bucket
        except ImportError as error:
            raise InvalidArgument("S3 needs the package obstore.", hint=f"Run `{install_command('s3')}`.") from error
        return Bucket(address[1], (address[2] or "").strip("/"))
    if not text or "\0" in text or re.match(r"\w\w+:/", text):
        raise InvalidArgument(f"{text!r} is not a location for backups.", hint="Use a directory or s3://BUCKET/PREFIX.")
    return Directory(os.path.expanduser(text))


class Repository:
    """All methods raise StorageError."""

    def __init__(self, objects: Objects) -> None:
        self.objects = objects
        self.location = objects.location
        listed = objects.sizes(format.BACKUPS) | objects.sizes(format.TABLES)  # a listed manifest has its tables
        own = [found for name in listed if (found := format.OWN_NAME.fullmatch(name))]
        self.sizes = {found[0]: listed[found[0]] for found in own}
        self.ids = sorted({found["id"] for found in own if found["id"]}, key=lambda id: (format.number_of(id), id))
        """Oldest first."""
        self.finished = [id for id in self.ids if format.name_in(id, format.MANIFEST) in self.sizes]
        """The ids with a manifest."""

    def find(self, id: str | None) -> str:
        """Return the backup with this id or number; by default the newest finished one. Raises InvalidArgument."""
        matches = self.finished if id is None else [each for each in self.ids if _is_named(each, id)]
        if not matches:
            what = "complete backup" if id is None else f"backup {id!r}"
            raise InvalidArgument(f"There is no {what} in {self.location}.", hint="See `shardkv backup list`.")
        return matches[-1]

    def manifest(self, id: str) -> Manifest:
        name = format.name_in(id, format.MANIFEST)
        if name not in self.sizes:
            raise Damage(f"Backup {id} is incomplete: it has no manifest.")
        if self.sizes[name] > MANIFEST_BYTES_MAX:
            raise Damage(f"{self.location}/{name} is too large to be a manifest.")
        manifest = format.decode_manifest(b"".join(self.objects.read(name)), f"{self.location}/{name}")
        if manifest.id != id:
            raise Damage(f"{self.location}/{name} is the manifest of backup {manifest.id!r}.")
        return manifest

    def problem_of(self, file: SavedFile) -> str:
        """Return what the listing shows to be wrong with a file, if anything."""
        size = self.sizes.get(file.name)
        if size is None:
            return f"{self.location}/{file.name} is missing."
        return "" if size == file.size else f"{self.location}/{file.name} has {size:,} bytes instead of {file.size:,}."

    def read(self, file: SavedFile) -> Iterator[bytes]:
        """Yield the contents of a file. Raises Damage after the last chunk if they are wrong."""
        digest = hashlib.sha256()
        for chunk in self.objects.read(file.name):
            digest.update(chunk)
            yield chunk
        if digest.hexdigest() != file.sha256:
            raise Damage(f"{self.location}/{file.name} is damaged: it does not match its checksum.")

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
    )
