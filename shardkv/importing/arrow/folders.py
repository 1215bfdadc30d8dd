"""`Folder`: a folder on a disk, or a prefix in S3, which takes the same AWS_ variables as backups do."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from pyarrow import fs

from shardkv.base.data_directory import close_to_others, make_directory, open_private, sync_directory
from shardkv.base.extras import require_extras
from shardkv.base.system import sync_file
from shardkv.errors import InvalidArgument
from shardkv.importing.parts import S3
lazy from shardkv.importing.arrow.s3 import system_for

STAGED = re.compile(r"\..+\.[0-9a-f]{16}\.tmp")
"""The name of a file while it is written. Readers of Parquet skip names that start with a dot."""


def locate(place: str | os.PathLike[str]) -> tuple[fs.FileSystem, str]:
    """Return the file system of a file or folder, and its path there. Raises InvalidArgument.

    Send other processes `place`, never the file system: that of S3 holds connections and keys.
    """
    text = os.fspath(place)
    if not text.startswith(S3):
        if scheme := re.match(r"[A-Za-z][A-Za-z0-9+]+://", text):
            raise InvalidArgument(f"{scheme[0]} is not supported.", hint="Use a path, or s3://BUCKET/PREFIX.")
        return fs.LocalFileSystem(), os.path.abspath(text)
    path = text.removeprefix(S3).rstrip("/")
    if not re.fullmatch(r"[\w.-]+(/[^/]+)*", path):
        raise InvalidArgument("A place in S3 has the form s3://BUCKET/PREFIX, without keys or empty parts.")
    require_extras(["s3"])
    return system_for(path.partition("/")[0]), path


class Folder:
    """A folder or S3 prefix, pickled as its name. Every method raises InvalidArgument if the disk or S3 fails."""

    def __init__(self, place: str | os.PathLike[str]) -> None:
        self.system, self.path = locate(place)
        self.is_local = isinstance(self.system, fs.LocalFileSystem)

    def __str__(self) -> str:
        return self.path if self.is_local else S3 + self.path

    def __reduce__(self) -> tuple[type[Folder], tuple[str]]:
        return Folder, (str(self),)

    def path_of(self, name: str) -> str:
        return f"{self.path}/{name}"

    @contextmanager
    def attempt_to(self, action: str) -> Iterator[None]:
        """Name the folder and the action in the errors of the block."""
        try:
            yield
        except OSError as error:
            reason = os.strerror(error.errno) if error.errno else str(error).rstrip(".")
            raise InvalidArgument(f"Cannot {action} {self}: {reason}.") from error

    def create(self) -> None:
        """Create the folder if it is missing, and close it to other users."""
        if self.is_local:  # S3 has no folders
            with self.attempt_to("create"):
                make_directory(Path(self.path))
                with suppress(PermissionError):  # in the folder of another user, the files are still private
                    close_to_others(Path(self.path))

    def sizes(self) -> dict[str, int]:
        """Return the bytes of each entry by name, with 0 for a folder. A missing folder is empty."""
        with self.attempt_to("list"):
            entries = self.system.get_file_info(fs.FileSelector(self.path, allow_not_found=True))
        return {entry.base_name: entry.size or 0 for entry in entries}

    def read(self, name: str) -> bytes:
        with self.attempt_to(f"read {name} in"), self.system.open_input_file(self.path_of(name)) as file:
            return bytes(file.read())

    def delete(self, name: str) -> None:
        with self.attempt_to(f"delete {name} in"), suppress(FileNotFoundError):
            self.system.delete_file(self.path_of(name))

    @contextmanager
    def writing(self, name: str) -> Iterator[Any]:
        """Open a file that gets this name only when the block has succeeded, and the file is durable."""
        if not self.is_local:  # an upload is completed only after a block that succeeds
            with self.system.uploading(self.path_of(name)) as file:
                yield file
            return
        staged = self.path_of(f".{name}.{os.urandom(8).hex()}.tmp")
        with self.attempt_to(f"write {name} in"):
            try:
                os.close(open_private(staged, os.O_WRONLY | os.O_EXCL))  # Arrow would create it for all to read
                with self.system.open_output_stream(staged, compression=None) as file:
                    yield file
                with open(staged, "r+b") as written:
                    sync_file(written.fileno())
                self.system.move(staged, self.path_of(name))
            except BaseException:
                with suppress(OSError):
                    self.system.delete_file(staged)
                raise
        self.sync()

    def sync(self) -> None:
        """Make the names of its files durable."""
        if self.is_local:
            with self.attempt_to("sync"):
                sync_directory(Path(self.path))
