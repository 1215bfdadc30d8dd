"""The records of an unchanged export, for a table of the same record type. descriptions.py has the format.

Nothing about such a file is detected, and no value is converted. So a record also comes back if it has a field that the
type has lost, or a value that a serializer of the type has written.
"""

import csv
from collections.abc import Iterator, Sequence
from itertools import repeat
from typing import Any, BinaryIO

import msgspec
from msgspec import UNSET, Raw

from shardkv.importing.blocks import decode_columns
from shardkv.importing.cells import TEXT_MARK, unmarked
from shardkv.importing.descriptions import DELIMITER_OF, EXACT_FIELDS, EXPIRY, ExportDescription
from shardkv.importing.json_objects import encode_objects
from shardkv.importing.lines import BadRow, Lines
from shardkv.importing.parts import InputPart, RowRules
from shardkv.importing.reader import ImportBatch
from shardkv.importing.records import LOAD_RECORDS, NULL, RecordBuilder, RecordRules, TableBatch

_RAW_NULL = Raw(NULL)


class ExportedRecords(RecordBuilder):
    """Builds the records from the JSON of their fields."""

    def __init__(self, rules: RowRules, part: InputPart) -> None:
        assert isinstance(rules.table, RecordRules)
        super().__init__(rules.table, rules.options, {}, part.description)
        self._part = part

    def _bad(self, why: str, hint: str = "Correct the line.") -> BadRow:
        return self._part.bad(self._number, why, hint.replace("the line", f"the {self._part.unit}"))

    def batch(self, columns: dict[str, list[Any]], numbers: Sequence[int]) -> TableBatch:
        """`columns`: JSON as bytes or text."""
        expiries = [0 if each == NULL else int(each) for each in columns.pop(EXPIRY, repeat(NULL, len(numbers)))]
        exact = columns.pop(EXACT_FIELDS, ())
        fields: dict[str, list[Any]] = {name: [*map(Raw, cells)] for name, cells in columns.items()}
        for at, patch in enumerate(exact):
            for name, value in decode_columns(patch).items() if patch != NULL else ():
                if name not in fields:
                    fields[name] = [UNSET] * len(numbers)
                fields[name][at] = UNSET if name in columns and value == _RAW_NULL else value
        return self._batch_of(encode_objects(fields, len(numbers)), expiries, numbers)

    def _batch_of(self, documents: list[bytes], expiries: list[int], numbers: Sequence[int]) -> TableBatch:
        if narrow := [*self._choices, *self._forms]:  # the mark of a type covers neither its enums nor its lists
            seen = set[tuple[str, bytes]]()
            for self._number, fields in zip(numbers, map(decode_columns, documents), strict=True):
                for name in narrow:
                    value = fields.get(name, _RAW_NULL)
                    if value != _RAW_NULL and (pair := (name, bytes(value))) not in seen:
                        seen.add(pair)
                        self._check_known(name, value, value)
        batch = self._new_batch()
        self._add(batch, documents, numbers, expiries)
        return batch


class ExportedText(ExportedRecords):
    """A file of CSV, TSV or JSON lines. It serves `TextPart` as a `RecordFile` does."""

    detected = ""

    def __init__(self, file: BinaryIO, rules: RowRules, part: InputPart, description: ExportDescription) -> None:
        super().__init__(rules, part)
        self._description = description
        self.lines = Lines(file, part.name, "utf-8", rules.limits)
        self._rows: Iterator[Any] = iter(self.lines)
        self._names: list[str] = []
        if delimiter := DELIMITER_OF.get(description.format):
            csv.field_size_limit(self.lines.row_bytes_max)
            self._rows = csv.reader(self._rows, delimiter=delimiter, quoting=csv.QUOTE_NOTNULL)
            self._names = self._unmarked(next(self._rows, []))

    def batches(self, rows_max: int, bytes_min: int) -> Iterator[ImportBatch]:
        lines, rows_max = self.lines, min(rows_max, LOAD_RECORDS)
        rows: list[Any] = []
        numbers: list[int] = []
        start = lines.offset
        for row in self._rows:
            rows.append(row)
            numbers.append(lines.number)
            if len(rows) == rows_max or lines.offset - start >= bytes_min:
                yield self._of_rows(rows, numbers)
                rows, numbers, start = [], [], lines.offset
        last = self._of_rows(rows, numbers) if rows else ImportBatch()
        last.last = True
        yield last

    def _of_rows(self, rows: list[Any], numbers: list[int]) -> TableBatch:
        if not self._names:
            documents, expiries = zip(*map(_without_own_columns, rows), strict=True)
            return self._batch_of([*documents], [*expiries], numbers)
        columns = {}
        for name, cells in zip(self._names, zip(*rows, strict=True), strict=True):
            texts = self._unmarked(cells)
            if name in self._description.texts:
                columns[name] = [*map(msgspec.json.encode, texts)]
            else:
                columns[name] = [text or NULL for text in texts]
        return self.batch(columns, numbers)

    def _unmarked(self, cells: Sequence[Any]) -> list[Any]:
        if self._description.marked and TEXT_MARK in "".join(filter(None, cells)):
            return [cell and unmarked(cell) for cell in cells]
        return [*cells]


def _without_own_columns(line: str) -> tuple[bytes, int]:
    """Return the record on a line of JSON, and its expiry."""
    if f'"{EXPIRY}"' not in line and f'"{EXACT_FIELDS}"' not in line:
        return line.rstrip("\n").encode(), 0
    fields = decode_columns(line)
    expiry = int(bytes(fields.pop(EXPIRY, b"0")))
    fields |= decode_columns(fields.pop(EXACT_FIELDS, b"{}"))
    return msgspec.json.encode(fields), expiry
