"""`DelimitedFile`: the records of a CSV or TSV file.

Invariants: cells stay as they are written. Every skipped line and every changed name is in `notes()`. A row is checked
against the limits before the csv module splits it, because a cell takes far more memory than its text.
"""

import csv
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import accumulate, islice, pairwise

import msgspec

from shardkv.base.units import counted
from shardkv.importing.blocks import BLOCK_BYTES, CellBlock, RecordBlock, line_places
from shardkv.importing.cells import looks_marked, unmarked
from shardkv.importing.header import SEP, HeaderPlace, distinct_names
from shardkv.importing.lines import BOM, BadRow, Lines
from shardkv.importing.rows import COLUMNS_MAX, Columns, check_sizes, folded, listed, quoted

SLICE_CHARACTERS = 1024 * 1024
NAMES_CHARACTERS_MAX = 512 * 1024
"""Limits the rows of a block, since each repeats the header if it is stored as JSON."""
SIZE_HINT = "Shorten it, or look for a quote that is never closed."
QUOTES_HINT = "If quotes are ordinary text in this file, pass --quotes text."
QUOTED_REMARK = f"has a quoted cell, which is read as in CSV. {QUOTES_HINT}"
SPACES_REMARK = "has a space after each delimiter, which is kept in keys and values. To drop it, pass --skip-spaces."
MARK_HINT = (
    "If `table export` has written the file, pass --spreadsheet to remove its marks. To keep such apostrophes, pass "
    "--no-spreadsheet."
)
REORDERED_HINT = "If another file starts there, import each file separately. If it is a row, pass --keep-headers."
KEY_HINT = (
    "Name the key's column with --key, or pass --key 'row!n' to number the rows. If these are not the columns, use "
    "--delimiter or --header-line."
)


def text_of_cell(cell: str, bad: Callable[[str, str], BadRow], *, spreadsheet: bool | None) -> str:
    """Return the text of a cell. `spreadsheet`: True removes its mark, False keeps it, and None refuses it."""
    if spreadsheet is False or not looks_marked(cell):
        return cell
    if spreadsheet is None:
        raise bad(f"the cell {quoted(cell)} has an apostrophe that may be a mark for spreadsheets", MARK_HINT)
    return unmarked(cell)


def _has_spaces(cells: list[str]) -> bool:
    return {cell[0] for cell in cells[1:] if cell} == {" "}


class DelimitedFile:
    """Reads the header when it is created, and the records when it is iterated. Raises BadRow.

    `whole`: rows are stored whole, so records need their JSON text. The other arguments are options of `import`.
    """

    def __init__(
        self,
        lines: Lines,
        header: HeaderPlace,
        *,
        quotes: str | None,
        whole: bool,
        skip_spaces: bool | None,
        keep_headers: bool,
        spreadsheet: bool | None,
    ) -> None:
        self._lines, self._delimiter, self._whole = lines, header.delimiter, whole
        self._skips_spaces, self._keeps_headers = bool(skip_spaces), keep_headers
        self._doubts_spaces = skip_spaces is None
        self._quoting = quotes != "text"
        self._doubts_quotes = quotes is None and header.delimiter == "\t"
        self._skipped = Counter[str]()
        self._first_lines: dict[str, int] = {}
        self._remarks: dict[str, int] = {}
        self._row_line = 0
        """The first line of the row that is being read; 0 between rows."""
        self._could_be_rows = False
        """Whether the row spans several lines, each of which would be a complete row if quotes were text."""
        self._outer_lines = ("", "")
        """The first and the last line of such a row."""
        self._has_seen_row = False
        self._key_columns: list[int] = []
        self._row_lines: list[str] = []
        """The text of the row that was read last."""
        self._names: list[str] = []
        self._titles = [line.strip() for line in islice(lines, header.lines_above)]
        self._header_text = ""
        self._header = next(self._rows(), [])
        """The names as they are written."""
        self._names = [text_of_cell(cell, lines.bad, spreadsheet=spreadsheet) for cell in self._header]
        self._width = self._count_columns()
        """The number of columns, without the unnamed ones that spreadsheets add at the end."""
        names = distinct_names(self._names[: self._width])
        renamed = {new: old for new, old in zip(names, self._names, strict=False) if new != old}
        if renamed:
            self._remarks[f"has empty or equal names, so these columns are called {listed(renamed)}."] = lines.number
        self._names[: self._width] = names
        self._unnamed = [new for new, old in renamed.items() if not old]
        """Columns that may only be margins. A row lacks them where its cell is empty."""
        self._header_cells = {*self._header, ""}

    @property
    def names(self) -> list[str]:
        """The names of the columns."""
        return self._names[: self._width]

    def _count_columns(self) -> int:
        names = list(self._names)
        if not any(names):
            raise BadRow(f"{self._lines.name} has no header line.", hint="The first line must name the columns.")
        if names.count("") > 1 or not self._whole:
            while not names[-1]:
                names.pop()
        return len(names)

    def require(self, needed: list[str], hint: str | None) -> None:
        """Raise BadRow unless the header has these columns, and its spaces leave no doubt."""
        if self._doubts_spaces and _has_spaces(self._header):
            way = "If the spaces only separate the cells, pass --skip-spaces. To store them, pass --no-skip-spaces."
            raise self._lines.bad("the header has a space after each delimiter", way)
        hint = hint or KEY_HINT
        for name in needed:
            if {folded(name), f"{name}_b64"}.isdisjoint(map(folded, self._names)):
                raise self._lines.bad(f"it has no column {quoted(name)}, only {listed(self._names)}", hint)
        in_key = {*map(folded, needed)} if self._whole else {"key", "key_b64"}
        self._key_columns = [at for at, name in enumerate(self._names) if folded(name) in in_key]

    def refuse_titles(self) -> None:
        """Raise BadRow if text was skipped above the header. Without a known column, that may be rows."""
        for number, title in enumerate(self._titles, 1):
            if title and not SEP.fullmatch(title):
                raise BadRow(
                    f"The header of {self._lines.name} may be line {number} or line {len(self._titles) + 1}.",
                    hint="Name it with --header-line.",
                )

    def __iter__(self) -> Iterator[tuple[Columns, str]]:
        """Iterate over the cells of each row by column name, and the row as JSON."""
        names, width, lines = self._names, self._width, self._lines
        offset = lines.offset
        for cells in self._rows():
            if not self._has_seen_row and "".join(cells).strip():
                if self._doubts_spaces and _has_spaces(cells):
                    self._remarks[SPACES_REMARK] = lines.number
                self._has_seen_row = True
            if not cells or (width > 1 and not "".join(cells).strip(" " if len(cells) > 1 else None)):
                self._skip("empty row")
            elif cells == self._header and width > 1 and not self._keeps_headers:
                self._skip("repeated header")
            elif len(cells) not in (width, len(names)) or any(cells[width:]):
                raise lines.bad(f"it has {counted(len(cells), 'column')} but the header has {width:,}")
            else:
                if cells == self._header:  # in a list of words, "word" is one of them
                    self._remarks.setdefault("equals the header, and was imported as a row.", lines.number)
                elif not self._keeps_headers and self._is_reordered_header(cells):
                    raise lines.bad("it has the header's names in another order", REORDERED_HINT)
                columns = dict(zip(names, cells[:width], strict=False))
                for name in self._unnamed:
                    if not columns[name]:
                        del columns[name]
                if self._whole and lines.offset - offset > lines.limits.value_bytes_max // 8:
                    self._check_size(columns)
                offset = lines.offset
                yield columns, msgspec.json.encode(columns).decode() if self._whole else ""

    def _is_reordered_header(self, cells: list[str]) -> bool:
        if not self._header_cells.issuperset(cells):
            return False
        found, names = cells[: self._width], self._header[: self._width]
        return found != names and sorted(found) == sorted(names)

    def block(self, records_max: int) -> RecordBlock:
        """Parse the next rows together. Raises ValueError if one of them may need a note."""
        lines, newline = self._lines, self._lines.newline.decode()
        records_max = min(records_max, NAMES_CHARACTERS_MAX // sum(len(name) + 1 for name in self._names))
        raw_lines = lines.peek_lines(records_max, BLOCK_BYTES)
        texts = [line.decode() + newline for line in raw_lines]
        rows: list[list[str]] = []
        with suppress(csv.Error):  # the block ends before a row that is invalid, or continues after these lines
            rows.extend(self._split(texts))
        if set(map(len, rows)) - {self._width}:
            raise ValueError("a row has another number of cells")
        if self._may_need_note(texts, rows):
            raise ValueError("a line may need a note")
        numbers, ends = line_places(raw_lines, lines.next_number)
        if len(rows) == len(texts):
            return CellBlock(self._names, rows, numbers, ends, self._unnamed)
        stops = list(accumulate("".join(cells).count(newline) + 1 for cells in rows))
        if self._doubts_quotes and any(
            self._look_like_rows(texts[start:stop]) for start, stop in pairwise([0, *stops])
        ):
            raise ValueError("a quote may have joined rows")
        last_lines, row_ends = [numbers[stop - 1] for stop in stops], [ends[stop - 1] for stop in stops]
        return CellBlock(self._names, rows, last_lines, row_ends, self._unnamed)

    def _look_like_rows(self, texts: list[str]) -> bool:
        return len(texts) > 1 and all(self._is_complete(text) or text.isspace() for text in texts)

    def empty_cells(self, size: int) -> set[bool]:
        """Return whether empty cells may be quoted, bare or both, in the rows in the next `size` bytes."""
        delimiter = self._delimiter.encode()
        if self._skips_spaces and delimiter == b" ":
            return {False, True}
        text = b"\n" + self._lines.ahead[:size].translate(None, b" " * self._skips_spaces)
        for line_end in (b"\r\n", b"\r", b"\n"):
            text = text.replace(line_end, delimiter)
        forms = {False: b"", True: b'""'} if self._quoting else {False: b""}
        return {is_quoted for is_quoted, cell in forms.items() if delimiter + cell + delimiter in text}

    def _may_need_note(self, texts: list[str], rows: list[list[str]]) -> bool:
        """Whether one of these lines may be skipped, or get a remark."""
        joined = "".join(texts)
        may_be_quoted = self._doubts_quotes and QUOTED_REMARK not in self._remarks and '"' in joined
        return (
            not self._has_seen_row
            or not all(cells[0].strip() or "".join(cells).strip() for cells in rows)
            or any(map(self._header_cells.issuperset, rows))
            or BOM in joined
            or (bool(self._titles) and not set(self._titles).isdisjoint(map(str.strip, texts)))
            or (may_be_quoted and any(map(self._has_quoted_cell, texts)))
        )

    def _check_size(self, columns: Columns) -> None:
        """Refuse a row that is too large as JSON before it is encoded, which takes up to six times its size."""
        size = 1
        for text in (*columns, *columns.values()):
            slices = (text[at : at + SLICE_CHARACTERS] for at in range(0, len(text), SLICE_CHARACTERS))
            size += sum(len(msgspec.json.encode(part)) - 2 for part in slices) + 3  # quotes, and a colon or comma
        try:
            check_sizes(1, size, self._lines.limits)
        except ValueError as error:
            raise self._lines.bad(str(error), SIZE_HINT) from None

    def quoted_columns(self, texts: Iterable[str]) -> set[str]:
        """Return the columns whose cells are one of these texts in quotes. The csv module does not show that."""
        text = "".join(self._row_lines).rstrip("\r\n")
        wanted = [f'"{each}"' for each in texts]
        if not self._quoting or not any(each in text for each in wanted):
            return set()
        cells = self._cell_pattern().findall(text + self._delimiter)
        return {name for name, cell in zip(self._names, cells, strict=False) if cell[:-1].lstrip(" ") in wanted}

    def notes(self) -> list[str]:
        """Describe what was skipped or interpreted so far."""
        notes = [
            f"Skipped {counted(count, what)} ({'first on ' * (count > 1)}line {self._first_lines[what]})."
            for what, count in self._skipped.items()
        ]
        if "repeated header" in self._skipped:
            notes.append("To import rows that equal the header, pass --keep-headers.")
        if self._titles:
            titles = listed(filter(None, self._titles))
            notes.insert(0, f"Skipped {counted(len(self._titles), 'line')} above the header, with {titles}.")
        return notes + [f"Line {line} {remark}" for remark, line in self._remarks.items()]

    def _skip(self, what: str) -> None:
        self._skipped[what] += 1
        self._first_lines.setdefault(what, self._lines.number)

    def _rows(self) -> Iterator[list[str]]:
        lines = self._lines
        cell_max = lines.row_bytes_max if "value_b64" in map(folded, self._names) else lines.limits.value_bytes_max
        csv.field_size_limit(cell_max)
        try:
            for cells in self._split(self._feed()):
                if self._could_be_rows:
                    self._check_joined()
                self._row_line, self._could_be_rows = 0, False
                yield cells
        except csv.Error as error:
            if "field limit" in str(error):
                why = f"it has a cell of more than {cell_max >> 20} MiB"
                raise self._lines.bad(why, SIZE_HINT, line=self._row_line) from None
            if "new-line" in str(error):
                raise self._lines.bad("it has a stray line break", "Use one kind of line ending.") from None
            why = "a quote is never closed" if "end of data" in str(error) else "text follows a closing quote"
            hint = f"Correct the line. {QUOTES_HINT}"
            raise self._lines.bad(f"it is not valid ({why})", hint, line=self._row_line) from None

    def _split(self, lines: Iterable[str]) -> Iterator[list[str]]:
        return csv.reader(
            lines,
            delimiter=self._delimiter,
            strict=True,
            skipinitialspace=self._skips_spaces,
            quoting=csv.QUOTE_MINIMAL if self._quoting else csv.QUOTE_NONE,
        )

    def _check_joined(self) -> None:
        """Refuse a row whose lines also look like rows, unless something shows that they are not."""
        first, last = self._outer_lines
        cells = last.rstrip("\r\n").split("\t")
        has_ditto_marks = '"' in cells and '"' in first.rstrip("\r\n").split("\t")
        ends_differ = last.endswith("\r\n") and not first.endswith("\r\n")  # as csv.writer and spreadsheets write it
        if has_ditto_marks or not (ends_differ or not all(cells[at] for at in self._key_columns)):
            raise self._lines.bad(
                f"a quote joins it with the lines up to {self._lines.number}, which also look like rows",
                f"{QUOTES_HINT} If they enclose cells, pass --quotes csv.",
                line=self._row_line,
            )
        self._remarks.setdefault("and the lines up to its closing quote were read as one row.", self._row_line)

    def _feed(self) -> Iterator[str]:
        """Yield lines to the csv module, as long as their row is within the limits."""
        lines, first, start, cells, like_rows = self._lines, "", 0, 0, False
        for line in lines:
            if self._row_line:  # a row continues only inside quotes
                cells += self._count_delimiters('"' + line) if '"' in line else 0
                self._could_be_rows = like_rows = like_rows and (self._is_complete(line) or line.isspace())
                self._outer_lines = (self._outer_lines[0], line)
                if first:
                    cells, first = cells + self._count_delimiters(first), ""
                if lines.offset - start > lines.row_bytes_max:
                    why = f"it is the start of a row of more than {lines.row_bytes_max >> 20} MiB"
                    raise lines.bad(why, SIZE_HINT, line=self._row_line)
            elif self._repeats_start(line):
                continue
            else:
                line = line.lstrip(BOM)  # each of several joined files may start with a mark
                self._row_lines.clear()
                self._row_line, start = lines.number, lines.offset - len(line)
                cells, first = (self._count_delimiters(line), "") if len(line) >= COLUMNS_MAX else (0, line)
                like_rows = self._doubts_quotes and self._is_complete(line)
                if like_rows:
                    self._outer_lines = (line, line)
                if self._doubts_quotes and self._has_quoted_cell(line):
                    self._remarks.setdefault(QUOTED_REMARK, lines.number)
            if cells >= COLUMNS_MAX:
                raise lines.bad(f"it has more than {COLUMNS_MAX:,} columns", line=self._row_line)
            self._row_lines.append(line)
            yield line

    def _repeats_start(self, line: str) -> bool:
        """Skip a title, or a header with a byte order mark, of another file that was appended to this one."""
        if not self._names:
            self._header_text = line.strip()
        elif self._titles or line[0] == BOM:
            text = line.removeprefix(BOM).strip()
            if line[0] == BOM and text == self._header_text and not self._keeps_headers:
                self._skip("repeated header")
                return True
            if text and text in self._titles:
                self._skip("repeated title line")
                return True
        return False

    def _has_quoted_cell(self, line: str) -> bool:
        text = line.replace(" ", "") if self._skips_spaces else line
        return text.startswith('"') or '\t"' in text

    def _is_complete(self, line: str) -> bool:
        return line.count(self._delimiter) + 1 == len(self._names)

    def _count_delimiters(self, line: str) -> int:
        """Count the delimiters outside of quotes, up to COLUMNS_MAX."""
        if not self._quoting or '"' not in line:
            return line.count(self._delimiter)
        cell = self._cell_pattern()
        count = position = 0
        while count < COLUMNS_MAX and (found := cell.match(line, position)):
            count, position = count + 1, found.end()
        return count

    def _cell_pattern(self) -> re.Pattern[str]:
        """Return what matches one cell and the delimiter after it."""
        delimiter, spaces = re.escape(self._delimiter), " *+" * self._skips_spaces
        return re.compile(f'{spaces}(?:(?:"[^"]*+")++|(?!")[^{delimiter}]*+){delimiter}')
