"""Brief commands would spend most of their time on imports, so they load only the modules that they use.

Others must not: an upgrade may replace the files while they run.
"""

import os
import sys
from collections.abc import Sequence

import click

BRIEF = {"put", "get", "delete", "pop", "incr", "batch", "exists", "ttl", "expire", "persist", "scan", "range", "count"}
"""The commands that make one call."""
BRIEF_INPUT_BYTES = 256 * 1024
"""An import of files up to this size is brief too. Its rows take less time than its start."""


def has_brief_input(files: Sequence[str]) -> bool:
    """Return whether all are local files, and small together."""
    try:
        are_files = "-" not in files and all(map(os.path.isfile, files))
        return are_files and sum(map(os.path.getsize, files)) <= BRIEF_INPUT_BYTES
    except OSError:  # the import reports it
        return False


def load_modules_on_use(ctx: click.Context) -> None:
    """Make all further imports lazy, unless the process runs more than this command line."""
    if getattr(ctx.find_root().command, "owns_process", False):
        sys.set_lazy_imports_filter(_may_be_lazy)
        sys.set_lazy_imports("all")


def _may_be_lazy(importer: str | None, *_: object) -> bool:
    """Leave other libraries alone, since they may import a module only for its effect."""
    package = (importer or "").partition(".")[0]
    return package in ("shardkv", "shardkv_node", "msgspec") or package in sys.stdlib_module_names
