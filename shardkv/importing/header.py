"""Finds the header and the delimiter in the first lines of a CSV or TSV file. Pure.

The header is the first line that has the columns which the import needs. That is safer than counting delimiters, which
cells contain too. A row can also hold a column's name, so the lines above the header must look like titles.
"""

import csv
import re
from typing import NamedTuple

from shardkv.importing.cells import unmarked
from shardkv.importing.rows import folded

DELIMITERS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "vertical bars"}
TITLE_LINES_MAX = 50
SEP = re.compile(r'"?sep=(.)"?[,;\s]*', re.IGNORECASE)


class HeaderPlace(NamedTuple):
    """The place of a header. `complete`: it has the needed columns; otherwise it is the best line for an error."""

    lines_above: int
    delimiter: str
    complete: bool


def find_header(
    sample: list[str], needed: list[str], *, usual: str, delimiter: str | None, skip_spaces: bool
) -> HeaderPlace:
    """Find the header in `sample`. `usual`: the delimiter to try first. `delimiter`: the only one to try."""
    sep = SEP.fullmatch(sample[0]) if sample else None
    if sep and f"sep={sep[1]}".lower() in map(folded, needed):  # it is the name of a column
        sep = None
    choices = [delimiter] if delimiter else list(dict.fromkeys([sep[1] if sep else usual, *DELIMITERS]))
    indexes = range(bool(sep), min(len(sample), TITLE_LINES_MAX + 1))
    wanted = set(map(folded, needed))
    lone, widest, width = None, HeaderPlace(0, choices[0], complete=False), 0
    first_seen: dict[tuple[str, ...], int] = {}
    for index in indexes:
        for choice in choices:
            names = _filled_cells(sample[index:], choice, skip_spaces=skip_spaces)
            if len(names) > width:
                widest, width = HeaderPlace(index, choice, complete=False), len(names)
            first = first_seen.setdefault((choice, *names), index)  # the lines above a repeated header are rows
            known = {form for name in map(folded, names) for form in (name, name.removesuffix("_b64"), unmarked(name))}
            if wanted <= known and _is_title(sample[indexes.start : index], choice, len(names), len(wanted)):
                if len(names) > 1 or (needed and set(needed) in ({*names}, {*map(unmarked, names)})):
                    return HeaderPlace(first, choice, complete=True)
                if names:  # it may be the title "City" above "city;country"
                    lone = lone or HeaderPlace(first, choice, complete=True)
    return lone or widest


def _is_title(lines: list[str], delimiter: str, columns: int, matched: int) -> bool:
    """Whether `lines` can be skipped above a header of this many `columns`, of which `matched` are needed ones."""
    widths = [len(_filled_cells([line], delimiter)) for line in lines if not line.startswith("#")]
    if not widths or widths[-1] == 0 or max(widths) < columns:
        return True
    return len(widths) == 1 and matched > 1


def _filled_cells(lines: list[str], delimiter: str, *, skip_spaces: bool = False) -> list[str]:
    """Return the cells of the first row that are not blank."""
    try:
        cells = next(csv.reader(lines, delimiter=delimiter, skipinitialspace=skip_spaces), [])
        return [cell for cell in cells if cell.strip()]
    except csv.Error:
        return []
