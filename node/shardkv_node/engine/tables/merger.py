"""The compiled merge of flushes and compactions (_merger.pyx), if the installation could build it.

It saves the Python object for each key and value. I/O, checksums and codecs stay in Python. The merge in Python
(rows/merge.py, rows_body.py) is the reference, and also serves splits by hash.

Invariants:
  - a job writes the same rows with and without it. Blocks of large rows of unequal size may be cut differently;
  - a module that was built from another version of the source is never used.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterator
from importlib import import_module
from typing import TYPE_CHECKING, Any

from shardkv_node.engine.tables.block import malformed
from shardkv_node.engine.tables.reader import Table

if TYPE_CHECKING:
    from shardkv_node.engine.tables._merger import Run

SOURCE = os.path.join(os.path.dirname(__file__), "_merger.pyx")


def load() -> tuple[Any, str]:
    """Return the compiled module or None, and a description of the merge in use."""
    if os.environ.get("SHARDKV_PURE_PYTHON", "") not in ("", "0"):
        return None, "Python (SHARDKV_PURE_PYTHON is set)"
    try:
        module = import_module("shardkv_node.engine.tables._merger")
        with open(SOURCE, "rb") as source:
            source_crc32 = zlib.crc32(source.read())
    except (ImportError, OSError):
        return None, "Python (for the compiled one, reinstall with a C compiler and Python's headers)"
    if getattr(module, "source_crc32", None) != source_crc32:
        return None, "Python (the compiled one is outdated: reinstall shardkv)"
    return module, "compiled"


compiled, description = load()


def runs_of(table: Table, start: bytes, stop: bytes) -> Iterator[Run]:
    """Yield the rows of a table with keys in [start, stop), as a source of a compiled merge. Raises `Corruption`."""
    if table.format_version == 1:
        yield from (compiled.Run.of_entries([chunk]) for chunk in table.chunks(start, stop))
        return
    for offset, bodies in table.bodies(start, stop):
        try:
            yield compiled.Run.of_bodies(bodies, start, stop)
        except ValueError as error:
            raise malformed(table.path, offset, error) from error
