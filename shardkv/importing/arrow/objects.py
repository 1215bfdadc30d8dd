"""Lists and opens the objects of an import in S3. All functions raise InvalidArgument with what S3 has answered."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO, cast

from pyarrow import fs

from shardkv.importing.arrow.folders import locate
from shardkv.importing.arrow.remote_file import RemoteFile
from shardkv.importing.arrow.s3 import s3_error

_REFUSAL = re.compile(rb"(?:<\?xml[^>]*>)?\s*<Error>\s*<Code>(\w+)</Code>\s*(?:<Message>([^<\0]{0,300}))?")


@contextmanager
def _reading(url: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise s3_error(error, f"read {url}") from error


def open_object(url: str, *, reads_all: bool) -> BinaryIO:
    def read_at(count: int, start: int) -> bytes:
        buffer = bytearray(count)
        try:
            source.seek(start)
            del buffer[source.readinto(buffer) :]
        except OSError as error:
            # Arrow receives the body of a refusal into the buffer, and often omits it from its error.
            found = _REFUSAL.match(buffer)
            answer = b": ".join(filter(None, found.groups())).decode(errors="replace") if found else ""
            raise s3_error(error, f"read {url}", answer) from error
        return bytes(buffer)

    system, path = locate(url)
    with _reading(url):
        source = system.open_input_file(path)
    file = RemoteFile(read_at, source.size())
    if reads_all:
        file.expect()
    return cast(BinaryIO, file)


def is_same_object(url: str, size: int, modified_ns: int) -> bool:
    system, path = locate(url)
    with _reading(url):
        found = system.get_file_info(path)
    # A listing may have milliseconds, but the headers of an object have only seconds.
    return found.size == size and abs((found.mtime_ns or 0) - modified_ns) < 10**9


def list_objects(url: str) -> list[tuple[str, int, int]]:
    """Return the path below the prefix, size and time of each object. The path is empty if `url` names an object."""
    system, path = locate(url)
    with _reading(url):
        found = [system.get_file_info(path)]
        if not found[0].is_file or not found[0].size:  # some programs mark a prefix with an empty object
            found = system.get_file_info(fs.FileSelector(path, recursive=True, allow_not_found=True)) or found
    return [(each.path[len(path) + 1 :], each.size, each.mtime_ns or 0) for each in found if each.is_file]
