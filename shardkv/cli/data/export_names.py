"""What the name of an export promises.

Invariant: a file has the format and the compression that its name suggests, or the name is refused.
"""

import io
import os
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import PurePath
from typing import IO, Any
lazy import bz2
lazy import gzip
lazy import lzma
lazy from compression import zstd

import click

from shardkv.importing.decoding import Undecodable, utf8_chunks
from shardkv.importing.reader import SUFFIXES

FORMAT_NAMES = {"jsonl": "JSON lines", "csv": "CSV", "tsv": "TSV", "parquet": "Parquet"}
FORMAT_OF_SUFFIX = SUFFIXES | dict.fromkeys((".parquet", ".parq", ".pq"), "parquet")
OTHER_SUFFIXES = {
    *(".xls", ".xlsx", ".xlsm", ".xlsb", ".ods", ".xml", ".html", ".pdf", ".yaml", ".yml", ".toml", ".sql"),
    *(".arrow", ".arrows", ".ipc", ".feather", ".avro", ".orc", ".h5", ".hdf5", ".npy", ".npz", ".pkl", ".pickle"),
    *(".msgpack", ".bson", ".cbor", ".db", ".sqlite", ".sqlite3", ".duckdb", ".rdb", ".aof", ".gpg", ".age"),
    *(".zip", ".7z", ".rar", ".tar", ".tgz", ".tbz2", ".txz", ".tzst"),
    *(".lz4", ".lz", ".lzo", ".lzma", ".br", ".snappy", ".sz", ".z", ".zz", ".deflate", ".bgz"),
}
COMPRESSORS: dict[str, Callable[[IO[bytes]], Any]] = {
    **dict.fromkeys((".gz", ".gzip"), lambda out: gzip.GzipFile("", "wb", compresslevel=6, fileobj=out, mtime=0)),
    **dict.fromkeys(
        (".zst", ".zstd"), lambda out: zstd.ZstdFile(out, "wb", options={zstd.CompressionParameter.checksum_flag: 1})
    ),
    **dict.fromkeys((".bz2", ".bzip2"), lambda out: bz2.BZ2File(out, "wb")),
    ".xz": lambda out: lzma.LZMAFile(out, "wb"),  # noqa: SIM115
}


def choose_format(
    file: str, given: str | None, formats: Collection[str], advice: str = "", usual: str = "jsonl"
) -> str:
    """Return the format of an export: `given`, or that of its name, or `usual`. Raises UsageError if they disagree."""
    path = PurePath(file.lower())
    compression = path.suffix if path.suffix in COMPRESSORS else ""
    suffix = PurePath(path.stem).suffix if compression else path.suffix
    named = FORMAT_OF_SUFFIX.get(suffix)
    form = given or (named if named and named in formats else usual)
    if compression and form == "parquet":
        raise click.UsageError(f"Parquet has a compression of its own. Omit {compression} from the name {file}.")
    if named not in (None, form) or suffix in OTHER_SUFFIXES or suffix in COMPRESSORS:
        raise click.UsageError(
            f"{file} would get {FORMAT_NAMES[form]}, not what {suffix} suggests. End its name with "
            f"{' or '.join(f'.{each}' for each in ([given] if given else formats))}. "
            f"To compress text, add .gz, .zst, .xz or .bz2. {advice}".rstrip()
        )
    return form


def compressed(out: Any, file: str) -> AbstractContextManager[IO[bytes]]:
    """Compress what the block writes, if the name of the file suggests that."""
    compressor = COMPRESSORS.get(PurePath(file.lower()).suffix)
    return nullcontext(out) if compressor is None else io.BufferedWriter(compressor(out))


def has_content(file: str) -> bool:
    """Whether a regular file exists, and is neither empty nor the compressed form of nothing."""
    with suppress(OSError, Undecodable), open(file, "rb") as stream:
        return any(utf8_chunks(stream, None, []))
    return os.path.exists(file) and os.path.getsize(file) > 0
