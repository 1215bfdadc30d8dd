"""The options of a store: those of a node's configuration, and the limits on keys and values.

Sizes are in bytes, times in milliseconds.
"""

from dataclasses import dataclass
from typing import Annotated, get_args, get_type_hints

import msgspec

from shardkv.errors import ConfigError
from shardkv.limits import KIB, MIB
from shardkv.servers.config import EngineSection


@dataclass(frozen=True, slots=True, kw_only=True)
class Options(EngineSection):
    """How a store writes, caches and compacts. Call `validate` before use."""

    key_bytes_max: Annotated[int, msgspec.Meta(ge=1, le=512 * MIB)] = 64 * KIB
    """Maximum size of a key."""
    value_bytes_max: Annotated[int, msgspec.Meta(ge=0, le=512 * MIB)] = 16 * MIB
    """Maximum size of a value."""

    @property
    def memory_bytes_max(self) -> int:
        """Maximum memory of an open store, apart from the interpreter and the top indexes of the tables: the active and
        the frozen memtables, and the block cache. The last group of writes can exceed it.

        A flush worker needs about the size of one more memtable while it works, a compaction worker a few MiB.
        """
        return (1 + self.frozen_memtables_max) * self.memtable_bytes_max + self.block_cache_bytes

    def validate(self) -> None:
        """Raise `ConfigError` with a message for every invalid option."""
        problems = []
        for name, kind in _TYPES.items():
            value, (first, *others) = getattr(self, name), get_args(kind)
            if first is not int:
                if value not in (first, *others):
                    problems.append(f"{name} = {value!r}: must be one of {', '.join((first, *others))}.")
            elif not isinstance(value, int) or isinstance(value, bool) or value < others[0].ge:
                problems.append(f"{name} = {value!r}: must be an integer of at least {others[0].ge}.")
            elif value > others[0].le:
                problems.append(f"{name} = {value!r}: must be at most {others[0].le}.")
        if not problems and self.l0_stall_tables <= self.l0_compaction_trigger:
            problems.append(
                f"l0_stall_tables = {self.l0_stall_tables}: must be above l0_compaction_trigger "
                f"({self.l0_compaction_trigger}), or writers would wait before compaction starts."
            )
        if problems:
            raise ConfigError(problems, where="the engine options")


_TYPES = get_type_hints(Options, include_extras=True)
