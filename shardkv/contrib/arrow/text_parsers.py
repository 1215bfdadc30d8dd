"""Reads the texts that folders, spreadsheets and dumps of databases have for a type. Pure.

Invariant: nothing ambiguous is read, such as 1,5 or 01/02/2026. Functions raise ValueError.
"""

import re
from contextlib import suppress
from typing import Any

from shardkv.importing.arrow.stored_values import DAY_NS, PER_SECOND
from shardkv.importing.cells import value_of

_SECONDS = r"(?P<seconds>\d+)(?:\.(?P<fraction>\d{1,9})0*)?"
_CLOCK = rf"(?P<hours>\d+):(?P<minutes>[0-5]\d)(?::(?=[0-5]\d\b){_SECONDS})?"
_TIME = re.compile(_CLOCK, re.ASCII)
_ISO_DURATION = re.compile(
    rf"(?P<sign>[-+])?P(?=.*\d)(?:(?P<days>\d+)D)?(?:T(?:(?P<hours>\d+)H)?(?:(?P<minutes>\d+)M)?(?:{_SECONDS}S)?)?",
    re.ASCII,
)
_SQL_DURATION = re.compile(
    rf"(?=.)(?:(?P<days>-?\d+) days?,? ?)?(?:(?P<clock_sign>[-+])?(?=.*:.*:){_CLOCK})?", re.ASCII
)
"""As PostgreSQL, DuckDB, pandas and Python write it. 1:30 could be hours or minutes."""


def in_json_notation(cells: list[Any], python: type) -> list[Any]:
    """Rewrite texts such as 03, +.5 and t. The others stay, for the caller to read or refuse."""
    rewritten = {}
    for cell in set(cells):
        if isinstance(cell, str):
            with suppress(ValueError):
                rewritten[cell] = str(value_of(cell, "bool" if python is bool else "number"))
    return [*map(rewritten.get, cells, cells, strict=False)]


def time_ticks(text: str, unit: str) -> int:
    found = _TIME.fullmatch(text.strip())
    if found is None or int(found["hours"]) > 23:
        raise ValueError(f"{text[:40]!r} is no time of day such as 09:30:00")
    return _ticks(found.groupdict(""), unit)


def duration_ticks(text: str, unit: str) -> int:
    found = _ISO_DURATION.fullmatch(text) or _SQL_DURATION.fullmatch(text.strip())
    if found is None:
        raise ValueError(f"{text[:40]!r} is no duration such as PT90M or 1 day 01:30:00")
    return _ticks(found.groupdict(""), unit)


def _ticks(parts: dict[str, str], unit: str) -> int:
    days, hours, minutes, seconds = (int(parts.get(name) or 0) for name in ("days", "hours", "minutes", "seconds"))
    clock_ns = (3600 * hours + 60 * minutes + seconds) * 10**9 + int(parts["fraction"].ljust(9, "0"))
    total_ns = days * DAY_NS + (-clock_ns if parts.get("clock_sign") == "-" else clock_ns)
    ticks, rest = divmod(total_ns, 10**9 // PER_SECOND[unit])
    if rest:
        raise ValueError(f"the unit {unit} would round it")
    return -ticks if parts.get("sign") == "-" else ticks
