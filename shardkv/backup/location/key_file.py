"""The key of an encrypted location, and its file: 32 random bytes, as 64 hexadecimal digits.

Invariant: no message or `repr` has a key, even one that was passed in place of a path.
"""

import os
import re
import shlex
from dataclasses import dataclass, field
from pathlib import Path

from shardkv.base.data_directory import sync_directory
from shardkv.base.system import is_open_to_others, sync_file
from shardkv.base.text_files import unicode_encoding
from shardkv.errors import InvalidArgument

KEY_VARIABLE = "SHARDKV_BACKUP_KEY_FILE"
KEY_BYTES = 32
FILE_BYTES_MAX = 1024
_KEY = re.compile(rf"\s*[0-9a-fA-F]{{{2 * KEY_BYTES}}}\s*", re.ASCII)
_NEW_KEY_HINT = "Check the path. For a new location, create a key with `shardkv backup new-key FILE`."

KeyFile = str | os.PathLike[str]


@dataclass(frozen=True)
class KeyedLocation(os.PathLike[str]):
    """A location with its key. It is a `Location` itself, so only `open_objects` needs to know about keys."""

    location: str
    key: bytes = field(repr=False)
    key_file: str

    def __fspath__(self) -> str:
        return self.location


class PlainLocation(str):
    """A location that is never encrypted, whatever KEY_VARIABLE says, such as the build of a bulk load."""


def with_key(location: str | os.PathLike[str], key_file: KeyFile | None) -> str | os.PathLike[str]:
    """Return the location with the key in `key_file`, or else in the file that KEY_VARIABLE names, if any.

    The file is read once, so it may be a pipe. Raises InvalidArgument.
    """
    if key_file is None:
        key_file = os.environ.get(KEY_VARIABLE) or None
    if key_file is None or isinstance(location, KeyedLocation | PlainLocation):
        return location
    path, text = _checked_path(key_file), os.fspath(location)
    key = _read_key(path)
    if text and "\0" not in text and Path(os.path.realpath(path)).is_relative_to(_real(text)):
        raise InvalidArgument(
            f"The key file {path} is inside the location {text}, so every copy of the backups would include it.",
            hint="Move it elsewhere.",
        )
    return KeyedLocation(text, key, path)


def _real(path: str) -> str:
    return os.path.realpath(os.path.expanduser(path))


def _checked_path(key_file: KeyFile) -> str:
    if not isinstance(key_file, str | os.PathLike):
        raise InvalidArgument(f"key_file must be a path, got {type(key_file).__name__}.")
    path = os.fspath(key_file)
    if _KEY.fullmatch(path):
        raise InvalidArgument("Got a key instead of the path of a key file.", hint="Put it in a file with mode 0600.")
    if not path or "\0" in path:  # an unset variable in a script must not turn encryption off
        raise InvalidArgument("The path of the key file is empty or invalid.", hint=_NEW_KEY_HINT)
    return os.path.expanduser(path)


def _read_key(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            status = os.fstat(file.fileno())
            data = file.read(FILE_BYTES_MAX)
            text = data.decode(unicode_encoding(data), errors="replace")
    except OSError as error:
        hint = "Give it to this user with `chown`." if isinstance(error, PermissionError) else _NEW_KEY_HINT
        raise InvalidArgument(f"Cannot read the key file {path}: {error.strerror}.", hint=hint) from None
    if not _KEY.fullmatch(text):
        raise InvalidArgument(
            f"{path} is not a key file: it must contain {2 * KEY_BYTES} hexadecimal digits.", hint=_NEW_KEY_HINT
        )
    # Root may let a group read its file, as Kubernetes does with `fsGroup`.
    if is_open_to_others(status.st_mode & ~0o040 if status.st_uid == 0 else status.st_mode):
        hint = f"Run `chmod 600 {shlex.quote(str(path))}`."
        raise InvalidArgument(f"Other users have access to the key file {path}.", hint=hint)
    return bytes.fromhex(text.strip())


def create_key_file(key_file: KeyFile) -> None:
    """Write a new key to a private file, which must not exist. Raises InvalidArgument."""
    path = Path(_checked_path(key_file))
    try:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb", buffering=0) as file:
            try:
                file.write(f"{os.urandom(KEY_BYTES).hex()}\n".encode())
                sync_file(file.fileno())
            except OSError:
                path.unlink()
                raise
        sync_directory(path.parent)
    except FileExistsError:
        raise InvalidArgument(f"{path} exists, and backups may need it.", hint="Choose another name.") from None
    except OSError as error:
        raise InvalidArgument(f"Cannot create {path}: {error.strerror}.", hint="Check its directory.") from None
