"""Finds the header and the delimiter in the first lines of a CSV or TSV file. Pure.

The header is the first line that has the columns which the import needs. That is safer than counting delimiters, which
cells contain too. A row can also hold a column's name, so the lines above the header must be titles.
"""

import csv
import re
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import NamedTuple

from shardkv.importing.cells import unmarked
from shardkv.importing.rows import folded

DELIMITERS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "vertical bars"}
TITLE_LINES_MAX = 50
SAMPLE_ROWS = 20
"""The rows that can decide between two delimiters, or show that a file is sorted."""
SEP = re.compile(r'"?sep=(.)"?[,;\s]*', re.IGNORECASE)
COMMENT = re.compile(r"#+(\s|$)")
"""A row may start with # too, as in #ff0000."""


class HeaderPlace(NamedTuple):
    """The place of a header. `complete`: it has the needed columns; otherwise it is the best line for an error."""

    lines_above: int
    delimiter: str
    complete: bool
    doubted_line: int = 0
    """A later line that has the needed columns, but is below what may be rows."""
    rival: str = ""
    """Another delimiter that fits just as well."""


def find_header(
    sample: list[str],
    needed: list[str],
    *,
    usual: str,
    delimiter: str | None,
    skip_spaces: bool,
    is_first: bool = False,
) -> HeaderPlace:
    """Find the header in `sample`.

    `usual`: the delimiter to try first. `delimiter`: the only one to try. `is_first`: it is in the first line.
    """
    sep = SEP.fullmatch(sample[0]) if sample and not is_first else None
    if sep and f"sep={sep[1]}".lower() in map(folded, needed):  # it is the name of a column
        sep = None
    choices = [delimiter] if delimiter else list(dict.fromkeys([sep[1] if sep else usual, *DELIMITERS]))
    indexes = range(bool(sep), min(len(sample), 1 if is_first else TITLE_LINES_MAX + 1))
    split = partial(_rows, skip_spaces=skip_spaces)
    lone = doubted = None
    widest, width = HeaderPlace(0, choices[0], complete=False), 0
    for index in indexes:
        fitting = []
        for choice in choices:
            [header] = split(sample[index:], choice, 1) or [[]]
            filled = _filled(header)
            if len(filled) > width:
                widest, width = HeaderPlace(index, choice, complete=False), len(filled)
            if not filled or not _has_columns(header, needed):
                continue
            below = split(sample[index:], choice, SAMPLE_ROWS)[1:]
            row = _first_row(split(sample[indexes.start : index], choice, index), header, below)
            if row is not None:
                doubted = doubted or HeaderPlace(indexes.start + row, choice, complete=False, doubted_line=index + 1)
            elif len(filled) > 1:
                fitting.append(choice)
            elif needed and set(needed) in ({*filled}, {*map(unmarked, filled)}):
                return HeaderPlace(index, choice, complete=True)
            else:  # it may be the title "City" above "city;country"
                lone = lone or HeaderPlace(index, choice, complete=True)
        if len(fitting) > 1:
            even = [each for each in fitting if _is_even(split(sample[index:], each, SAMPLE_ROWS))]
            is_declared = sep or usual != ","
            if len(even) > 1 and not (is_declared and even[0] == choices[0]):
                return HeaderPlace(index, even[0], complete=True, rival=even[1])
            fitting = even or fitting
        if fitting:
            return HeaderPlace(index, fitting[0], complete=True)
    return lone or doubted or widest


def distinct_names(cells: list[str]) -> list[str]:
    """Name each column that has no name of its own by its position, as in column_1, or price_3 and price_4.

    None of several equal names stays, so that no option can mean just one of them by accident.
    """
    counts = Counter(cells)
    names = []
    for position, name in enumerate(cells, 1):
        if counts[name] > 1 or not name:
            name = f"{name or 'column'}_{position}"
            while name in counts:
                name += "_"
        names.append(name)
    return names


def _has_columns(header: list[str], needed: list[str]) -> bool:
    names = map(folded, {*header, *distinct_names(header)})
    known = {form for name in names for form in (name, name.removesuffix("_b64"), unmarked(name))}
    return known.issuperset(map(folded, needed))


def _first_row(above: list[list[str]], header: list[str], below: list[list[str]]) -> int | None:
    """Return the position of the first of the lines `above` a header that may be a row, and so is no title.

    A row has the header's number of cells. A title that has it too is a comment, a caption, or above an empty line.
    A row with empty cells looks like a caption, so a file that is sorted with its header has none.
    """
    width = max(at for at, name in enumerate(header, 1) if name.strip())
    rows = {at: cells for at, cells in enumerate(above) if len(cells) >= width and not _filled(cells[len(header) :])}
    rows = {at: cells for at, cells in rows.items() if _filled(cells) and not COMMENT.match(cells[0])}
    is_apart = bool(above) and not _filled(above[-1])
    starts = [cell.casefold() for cells in (*above, header, *below) for cell in cells[:1]]
    is_sorted = bool(below) and starts == sorted(starts)
    notes_from = max((at for at, cells in enumerate(below) if len(_filled(cells)) > 1), default=0)
    shapes = [*map(_shape, below[: notes_from + 1])]  # notes at the end look like captions
    for at, cells in rows.items():
        if is_apart and (len(rows) == 1 or len(_filled(cells)) < len(_filled(header))):
            continue
        if is_sorted or not _is_caption(cells) or _shape(cells) in shapes:
            return at
    return None


def _is_caption(cells: list[str]) -> bool:
    """Whether they are one phrase: a single cell that a spreadsheet has padded, or prose with commas."""
    filled = _filled(cells)
    return len(cells) > 1 and any(map(str.isalpha, filled[0])) and all(cell[0] == " " for cell in filled[1:])


def _shape(cells: list[str]) -> list[tuple[bool, bool]]:
    return [(not cell, cell.startswith(" ")) for cell in cells]


def _is_even(rows: list[list[str]]) -> bool:
    return len({len(cells) for cells in rows if cells}) == 1


def _filled(cells: Iterable[str]) -> list[str]:
    return [cell for cell in cells if cell.strip()]


def _rows(lines: list[str], delimiter: str, count: int, *, skip_spaces: bool) -> list[list[str]]:
    """Return up to `count` rows."""
    rows: list[list[str]] = []
    with suppress(csv.Error):
        rows.extend(islice(csv.reader(lines, delimiter=delimiter, skipinitialspace=skip_spaces), count))
    return rows
