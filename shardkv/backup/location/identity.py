"""The id of a location, by which a service tells it from whatever else is at its path, such as a bare mount point.

    shardkv-location    "shardkv-location 1\\n" id "\\n"        id: 16 hexadecimal digits, at random

It is never encrypted or replaced. Only `host service` writes it, and a copy of the location has the same one.
"""

import os
import re

from shardkv.backup.location.format import BackupDamage, MissingObject
from shardkv.backup.location.objects import Objects
from shardkv.errors import StorageError

NAME = "shardkv-location"
BYTES_MAX = 256
_CONTENTS = re.compile(rb"shardkv-location 1\n([0-9a-f]{16})\n")


def read_location_id(storage: Objects) -> str:
    """Return "" if it has none. `storage`: from `open_storage`. Raises StorageError."""
    try:
        found = _CONTENTS.fullmatch(storage.read_whole(NAME, BYTES_MAX))
    except MissingObject:
        return ""
    if found is None:
        hint = "Delete it, remove the services that use this location, and set them up again."
        raise BackupDamage(f"{storage.location}/{NAME} is damaged.", hint=hint)
    return found[1].decode()


def ensure_location_id(storage: Objects) -> str:
    """Return its id, after giving it one if necessary. Raises StorageError."""
    if not read_location_id(storage):
        storage.write(NAME, [f"shardkv-location 1\n{os.urandom(8).hex()}\n".encode()])
    return read_location_id(storage)


def check_location_id(storage: Objects, expected: str) -> None:
    """Raise StorageError unless it has this id."""
    if (found := read_location_id(storage)) != expected:
        has = f"the id {found}" if found else f"no file {NAME}"
        raise StorageError(
            f"{storage.location} is not the location {expected}: it has {has}. Nothing was written.",
            hint="Mount its disk, or check its server. To use what is there now, remove each service that uses it with "
            "`shardkv host service NAME --remove`, and then set them up again.",
        )
