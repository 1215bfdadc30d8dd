"""Lists and opens the objects of an import in S3. All functions raise InvalidArgument with what S3 has answered."""

from typing import BinaryIO, cast

from pyarrow import fs

from shardkv.importing.arrow.folders import locate


def open_object(url: str, *, reads_all: bool) -> BinaryIO:
    """Raises FileNotFoundError too."""
    system, path = locate(url)
    file = system.open_remote(path)
    if reads_all:
        file.expect()
    return cast(BinaryIO, file)


def is_same_object(url: str, size: int, modified_ns: int) -> bool:
    system, path = locate(url)
    found = system.get_file_info(path)
    # A listing may have milliseconds, but the headers of an object have only seconds.
    return found.size == size and abs((found.mtime_ns or 0) - modified_ns) < 10**9


def list_objects(url: str) -> list[tuple[str, int, int]]:
    """Return the path below the prefix, size and time of each object. The path is empty if `url` names an object."""
    system, path = locate(url)
    found = [system.get_file_info(path)]
    if not found[0].is_file or not found[0].size:  # some programs mark a prefix with an empty object
        found = system.get_file_info(fs.FileSelector(path, recursive=True, allow_not_found=True)) or found
    return [(each.path[len(path) + 1 :], each.size, each.mtime_ns or 0) for each in found if each.is_file]
