"""`EncryptedObjects`: a location that is encrypted with a key. encryption_format.py has the format.

Invariant: a location is encrypted from its first backup on, or never. So a command with a key refuses a plain location,
and reads no plain object. A command without a key refuses a location that has the marker.

Releases up to 0.4.0 do not know the marker. But they take a lock before they write, so their locks are barred before
the marker is written, and again whenever a backup finds them free.
"""

import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager

from shardkv.backup.location.changes_format import CHANGES, FOLLOW_LOCK, Stored
from shardkv.backup.location.encryption_format import ID_BYTES, LocationCipher, contents_size, location_id, stored_size
from shardkv.backup.location.format import (
    BACKUPS,
    ENCRYPTED,
    LOCK,
    MARKER,
    MARKER_BYTES_MAX,
    OWN_NAME,
    PART,
    TABLES,
    BackupDamage,
    MissingObject,
)
from shardkv.backup.location.key_file import KEY_VARIABLE, KeyedLocation
from shardkv.backup.location.objects import NameSpans, ObjectStorage, OnHolder, Outage
from shardkv.backup.results import OnProgress, Progress
from shardkv.errors import InvalidArgument, StoreLocked

CLAIM_WAIT_S, CLAIM_POLL_S = 30.0, 0.05
"""A command that holds LOCK claims the location first of all, which takes a few requests."""


class EncryptedObjects:
    """See `Objects`. Names and sizes are those of the contents. Raises InvalidArgument if the key does not fit."""

    def __init__(self, storage: ObjectStorage, keyed: KeyedLocation, on_progress: OnProgress) -> None:
        self._storage = storage
        self._keyed = keyed
        self.location = storage.location
        self.may_stall = storage.may_stall
        self._known_cipher: LocationCipher | None = None
        if self._find_cipher() is None:
            self._check_is_new()
        elif plain := sorted(filter(_is_plain, storage.sizes(BACKUPS))):
            warning = (
                f"{self.location}/{plain[0]} is not encrypted, and is ignored. Upgrade the shardkv that wrote it. Then "
                f"delete the objects in backups/, tables/ and changes/ whose names do not end in {ENCRYPTED}."
            )
            on_progress(Progress("preparing", warning=warning))

    # The marker

    def _find_cipher(self) -> LocationCipher | None:
        """None: there is no marker. Another command may write it later."""
        if self._known_cipher is None:
            try:
                marker = self._storage.read_whole(MARKER, MARKER_BYTES_MAX)
                cipher = LocationCipher(self._keyed.key, location_id(marker, f"{self.location}/{MARKER}"))
            except MissingObject:
                return None
            except BackupDamage:
                raise self._marker_error("damaged") from None
            if not cipher.fits(marker):
                raise InvalidArgument(
                    f"{self.location} is encrypted with another key than that in {self._keyed.key_file}.",
                    hint="Pass the key file with which its first backup was created.",
                )
            self._known_cipher = cipher
        return self._known_cipher

    def _cipher(self) -> LocationCipher:
        if (cipher := self._find_cipher()) is None:
            raise self._marker_error("missing")
        return cipher

    def _marker_error(self, state: str) -> Outage:
        """Not BackupDamage, which would get intact objects marked."""
        return Outage(
            f"{self.location}/{MARKER} is {state}.",
            hint=f"It is the first line of every backups/*/manifest{ENCRYPTED}. Put it back with `head -n 1`.",
        )

    def _check_is_new(self) -> None:
        """Raise an error if a location without a marker has backups."""
        for prefix in (BACKUPS, TABLES, CHANGES):
            names = self._storage.sizes(prefix)
            if any(name.endswith(ENCRYPTED) for name in names):
                self._cipher()  # another command may just have written the marker
                return
            if any(map(_is_plain, names)):
                raise InvalidArgument(
                    f"{self.location} has backups that are not encrypted, so it cannot be used with a key.",
                    hint=f"Choose a new location for encrypted backups. To use this one, omit --key-file and unset "
                    f"{KEY_VARIABLE}.",
                )

    def _claim(self) -> None:
        """Bar the plain locks, and write the marker, unless that is done. Requires: the lock."""
        storage = self._storage
        free = [name for name in (LOCK, FOLLOW_LOCK) if not storage.is_barred(name)]
        with ExitStack() as stack:
            for name in free:  # so that no plain backup starts after the check
                stack.enter_context(storage.locked(name))
            if self._find_cipher() is None:
                self._check_is_new()
            for name in free:
                storage.bar(name)
        if self._find_cipher() is None:
            storage.write(MARKER, [LocationCipher(self._keyed.key, os.urandom(ID_BYTES)).marker])

    def _claim_for_follow(self) -> None:
        """The tag of a directory depends on its barred FOLLOW_LOCK, so that must exist before `follow` starts."""
        end = time.monotonic() + CLAIM_WAIT_S
        while not self._storage.is_barred(FOLLOW_LOCK):
            with ExitStack() as stack:
                try:
                    stack.enter_context(self._storage.locked(LOCK + ENCRYPTED))
                except StoreLocked:
                    if time.monotonic() > end:
                        raise
                    time.sleep(CLAIM_POLL_S)
                else:
                    self._claim()

    # Objects

    def sizes(self, prefix: str) -> dict[str, int]:
        listed = self._storage.sizes(prefix)
        return {name: contents_size(size) for stored, size in listed.items() if (name := _name_of(stored))}

    def folders(self, prefix: str) -> list[str]:
        return self._storage.folders(prefix)

    def sizes_within(self, spans: NameSpans) -> Iterator[tuple[str, int]]:
        listed = self._storage.sizes_within(spans)
        return ((name, contents_size(size)) for stored, size in listed if (name := _name_of(stored)))

    def links(self) -> list[str]:
        return self._storage.links()

    def read(self, name: str) -> Iterator[bytes]:
        return self._decrypted(name, self._storage.read(_stored_name(name)))

    def read_whole(self, name: str, bytes_max: int) -> bytes:
        data = self._storage.read_whole(_stored_name(name), stored_size(bytes_max))
        return b"".join(self._decrypted(name, [data]))

    def _decrypted(self, name: str, chunks: Iterable[bytes]) -> Iterator[bytes]:
        yield from self._cipher().decrypt(name, chunks, f"{self.location}/{_stored_name(name)}")

    def write(self, name: str, chunks: Iterable[bytes]) -> None:
        cipher = self._cipher()
        if chunks != []:
            encrypted = cipher.encrypt(name, chunks)
            chunks = [*encrypted] if isinstance(chunks, list) else encrypted  # S3 can retry only a list
        self._storage.write(_stored_name(name), chunks)

    def delete(self, names: list[str]) -> None:
        self._storage.delete([*map(_stored_name, names)])

    @contextmanager
    def locked(self, name: str = LOCK, *, rotates: bool = False) -> Iterator[Callable[[], None]]:
        with self._storage.locked(name + ENCRYPTED, rotates=rotates) as check:
            if name == LOCK:
                self._claim()
            else:
                self._claim_for_follow()
            yield check

    def unlock(self, on_holder: OnHolder) -> bool:
        return self._storage.unlock(on_holder)

    def try_server(self) -> list[str]:
        return self._storage.try_server()

    def keeps_versions(self) -> bool:
        return self._storage.keeps_versions()

    def reading(self, id: str) -> AbstractContextManager[None]:
        return self._storage.reading(id)

    def being_read(self, ids: list[str]) -> set[str]:
        return self._storage.being_read(ids)


def _is_plain(stored: str) -> bool:
    return bool(OWN_NAME.fullmatch(stored) or Stored.parse(stored))


def _stored_name(name: str) -> str:
    return name.removesuffix(PART) + ENCRYPTED + (PART if name.endswith(PART) else "")


def _name_of(stored: str) -> str:
    """The inverse of `_stored_name`; "" for an object that is not encrypted."""
    whole, part = stored.removesuffix(PART), PART if stored.endswith(PART) else ""
    name = whole.removesuffix(ENCRYPTED) + part
    return name if _stored_name(name) == stored else ""
