"""Recognizes the tables of Iceberg, Delta Lake and Hudi, whose files also hold deleted and replaced rows.

Invariant: only names decide. No table's metadata is parsed.
"""

import os
import re
from collections.abc import Iterable
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from shardkv.errors import InvalidArgument
from shardkv.importing.parts import S3
lazy from shardkv.importing.arrow.folders import Folder


class LakeFormat(NamedTuple):
    name: str
    folder: str
    """The folder of its metadata."""
    inside: str
    """A pattern for the rest of a path through that folder."""
    reader: str

    def marks(self, path: str) -> bool:
        return self.folder in path and re.search(f"(^|/){re.escape(self.folder)}{self.inside}", path) is not None

    def advice(self) -> str:
        return f"Read its current rows with {self.reader}, and pass them to `shardkv.contrib.arrow.write_arrow`."


LAKE_FORMATS = (
    LakeFormat("Delta Lake", "_delta_log", "(/|$)", "`deltalake.DeltaTable(PATH).to_pyarrow_table()`"),
    LakeFormat("Hudi", ".hoodie", "(/|$)", "the package hudi into an Arrow table"),
    LakeFormat(
        "Iceberg",
        "metadata",
        r"/(v\d+|(\d+-)?[0-9a-f-]{36})(\.gz)?\.metadata\.json(\.gz)?$",
        "`table.scan().to_arrow_batch_reader()` of PyIceberg",
    ),
)


def refuse_tables_below(place: str, paths: list[str]) -> None:
    for lake in LAKE_FORMATS:
        if any(map(lake.marks, paths)):
            problem = f"{place} holds a table of {lake.name}, whose files also have its deleted rows."
            raise InvalidArgument(problem, hint=lake.advice())


def tables_above(places: Iterable[str]) -> list[tuple[str, LakeFormat]]:
    """Return the folder and the format of each table that contains one of these files or folders."""
    return [
        (folder, lake)
        for folder in sorted({folder for place in places for folder in _parents(place)})
        for lake in LAKE_FORMATS
        if any(lake.marks(f"{lake.folder}/{name}") for name in _names_in(f"{folder}/{lake.folder}"))
    ]


def _parents(place: str) -> list[str]:
    if place.startswith(S3):
        return [f"{S3}{folder}" for folder in PurePosixPath(place.removeprefix(S3)).parents[:-1]]
    paths = os.path.abspath(place), os.path.realpath(place)
    return [] if place == "-" else [str(folder) for path in paths for folder in Path(path).parents]


def _names_in(folder: str) -> Iterable[str]:
    try:
        if folder.startswith(S3):
            return Folder(folder).sizes()
        return os.listdir(folder)
    except OSError, InvalidArgument:  # the right to read an input need not include its parents
        return ()
