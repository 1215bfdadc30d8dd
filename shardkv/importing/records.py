"""The records of a table, from a text file or from typed columns. Independent of the client.

Invariant: a value is stored with the kind that the application reads, or the import stops at its row. It never guesses.
"""

import shlex
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from dataclasses import field as dataclass_field
from functools import lru_cache, partial
from itertools import chain
from types import NoneType
from typing import Any, BinaryIO

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from shardkv.errors import InvalidArgument
from shardkv.importing.blocks import BLOCK_BYTES, decode_columns
from shardkv.importing.cells import KINDS, TEXT_MARK, checked_json, json_of, looks_marked, loses_digits, plain_column
from shardkv.importing.column_choice import ColumnChoice
from shardkv.importing.csv_reader import DelimitedFile, text_of_cell
from shardkv.importing.descriptions import EXACT_FIELDS, EXPIRY, OWN_COLUMNS, ExportDescription
from shardkv.importing.json_objects import encode_objects
from shardkv.importing.lines import BadRow
from shardkv.importing.parts import InputPart
from shardkv.importing.reader import TEXT_OPTIONS, ColumnReader, ImportBatch, ReadOptions
from shardkv.importing.rows import Columns, FolderColumns, expiry_of, folded, listed, quoted
from shardkv.limits import DEFAULT_LIMITS, Limits
from shardkv.tables.columns import id_column_in
from shardkv.tables.definition import TableDefinition, parse_document
from shardkv.tables.history import KnownField
from shardkv.tables.json_forms import TEXT, JsonForm, fits
from shardkv.tables.table import schema_of
from shardkv.tables.untyped import UntypedTable

LOAD_RECORDS = 1_000
"""As many as `load` puts in one transaction."""
NULL = b"null"
USUAL_NULLS = ("NA", "N/A", "#N/A", "NAN", "NULL", "NONE", "\\N")
NO_KEY_HINT = "The file needs a column for each field of the key. To find its header, use --delimiter or --header-line."


def known_fields(definition: TableDefinition, given: Mapping[str, str]) -> dict[str, KnownField]:
    """Return the fields of a record, as the latest type that has each declares it. `given`: the kinds of --type."""
    history = definition.history
    fields = {field.name: KnownField(0, kind=field.kind, required=True) for field in definition.key}
    for name, known in history.fields.items():
        if known.kind:  # a field that the latest type lacks may have been removed
            is_current = known.type == len(history.types) - 1
            fields[name] = replace(known, required=name in fields or (known.required and is_current))
    for name, kind in given.items():
        known = fields.get(name, KnownField(0))
        fields[name] = replace(known, kind=kind.removesuffix("?"), nullable=kind.endswith("?"))
    return fields


def _type_option(name: str, field: KnownField) -> str:
    """Return the value of --type that keeps the kind of a field, and skips the other checks of its values."""
    return quoted(f"{name}={field.kind}{'?' * field.nullable}")


def _spelling(name: str) -> str:
    """Return the form in which "Is Sold" matches is_sold."""
    return folded(name).replace(" ", "_")


def _field_named(column: str, fields: Mapping[str, KnownField]) -> str | None:
    if column in fields:
        return column
    similar = [name for name, field in fields.items() if _spelling(column) in map(_spelling, (name, *field.aliases))]
    return similar[0] if len(similar) == 1 else None


def _known_forms(definition: TableDefinition, fields: Mapping[str, KnownField]) -> dict[str, tuple[JsonForm, ...]]:
    """Return the forms of the fields of the kinds "json" and "text". They are empty if the definition cannot tell."""
    history = definition.history
    indexed = [field for index in definition.indexes.values() for field in index.fields if not field.path]
    # 0.8.0 stores no exact forms. But bytes are never a choice, or a part of a key or an index.
    texts = {field.name for field in (*definition.key, *indexed)} | {
        name for name, own in history.choices.items() if own
    }
    inexact: dict[str, dict[str, tuple[JsonForm, ...]]]
    inexact = {"json": history.forms, "text": dict.fromkeys(texts, TEXT)}
    return {
        name: history.exact_forms.get(name) or inexact[field.kind].get(name, ())
        for name, field in fields.items()
        if field.kind in inexact
    }


@dataclass(frozen=True, kw_only=True)
class CellOptions:
    """The options of `shardkv table import` that turn cells into fields."""

    types: Mapping[str, str]
    decimal_comma: bool
    quoted_empty: bool | None
    """Whether "" is an empty text in a field that can be null. None: the quotes of the header decide."""
    spreadsheet: bool | None
    """Whether to remove marks. None refuses them."""
    null: tuple[str, ...] = ()
    base64: tuple[str, ...] = ()


@dataclass(slots=True)
class TableBatch(ImportBatch):
    """Records, and what they leave of those that are stored under their keys."""

    is_whole: bool = True
    """False: a stored record keeps the fields that a row lacks."""
    columns: frozenset[str] = frozenset()
    """The fields that it does not keep even then, since the row has an empty cell for them."""
    lacked: tuple[str, ...] = ()
    """The required fields that some rows leave to the stored record."""
    has_expiry: list[bool] = dataclass_field(default_factory=list)
    """False: a stored record keeps its own."""


class RecordRules(msgspec.Struct, frozen=True):
    """The table that an import fills."""

    name: str
    definition: TableDefinition
    cells: CellOptions
    replace: bool = False
    allow_loss: bool = False
    ignore_migrations: bool = False

    def table(self) -> UntypedTable:
        return UntypedTable(self.name, self.definition)

    def read(
        self,
        file: BinaryIO,
        name: str,
        options: ReadOptions,
        added: FolderColumns,
        above: FolderColumns | None = None,
        limits: Limits = DEFAULT_LIMITS,
        description: ExportDescription | None = None,
    ) -> RecordFile:
        return RecordFile(file, name, self, options, added, above or {}, limits, description)

    def takes_as_stored(self, description: ExportDescription, options: ReadOptions, added: FolderColumns) -> bool:
        """Return whether exported_records.py can read an export: neither an option nor the table's type differs."""
        cells = self.cells
        chosen = options.columns, options.ignore, added, cells.types, cells.decimal_comma, cells.null, cells.base64
        return (
            description.has_type_of(self.definition)
            and not any((*chosen, *(getattr(options, name) for name in TEXT_OPTIONS)))
            and options.format in (None, description.format)
            and cells.spreadsheet in (None, description.marked)
            and cells.quoted_empty in (None, description.format in ("csv", "tsv"))
        )

    def fields_named(self, columns: FolderColumns) -> FolderColumns:
        """Return those columns of folders that are fields of the table."""
        fields = known_fields(self.definition, self.cells.types)
        return {column: text for column, text in columns.items() if _field_named(column, fields)}

    def choice(self, columns: Sequence[str], ignore: Sequence[str], above: FolderColumns) -> ColumnChoice:
        field_of = partial(_field_named, fields=known_fields(self.definition, self.cells.types))
        return ColumnChoice(columns, ignore, self.fields_named(above), lru_cache(1024)(field_of))


class RecordBuilder(ABC):
    """Turns the cells of a row into a record. Raises BadRow.

    `above`: the columns in the folders above the input. They supply only fields for which it has no column.
    `description`: that of the input, if it is an unchanged export.
    """

    _unit = "line"

    def __init__(
        self, rules: RecordRules, options: ReadOptions, above: FolderColumns, description: ExportDescription | None
    ) -> None:
        table = rules.table()
        cells = rules.cells
        history = table.definition.history
        self._number = 0
        """The number of the current line or row."""
        self._schema = schema_of(table)
        self._cells = cells
        self._spreadsheet: bool | None = False
        """Only the cells of CSV and TSV have marks."""
        self._fields = known_fields(table.definition, cells.types)
        self._choices = {field: each for field, each in history.choices.items() if each and field not in cells.types}
        self._known_forms = _known_forms(table.definition, self._fields)
        self._forms = {
            field: forms
            for field, forms in self._known_forms.items()
            if forms and field not in cells.types and (self._fields[field].kind == "json" or not fits("?", forms))
        }
        """The forms that values must be compared with: those of nested fields, and of texts that hold base64."""
        self._allows_loss = rules.allow_loss
        self._is_export = description is not None
        self._is_whole = rules.replace or (self._is_export and not options.columns and not options.ignore)
        self._has_header = True
        """Whether each row speaks for all columns. A record of JSON has only its own."""
        self._lacked: dict[str, None] = {}
        self._own_columns = [name for name in OWN_COLUMNS if self._is_export or name not in self._fields]
        indexed = [field for index in table.definition.maintained().values() for field in index.fields]
        self._unchecked = [
            field for field in indexed if field.path or field.name not in history.fields or field.name in cells.types
        ]
        """The indexed fields whose values may be wrong although they have the kind of their field."""
        self._has_history = bool(history.types)
        self._ignored = {*map(folded, options.ignore)}
        self._chosen = {*map(folded, options.columns)}
        self._field_names: dict[str, str | None] = {}
        """By column. None: it is ignored."""
        self._quoted_empty = cells.quoted_empty
        self._empty_lines: dict[bool, int] = {}
        """The first line with an empty cell, by whether that is quoted. Only the quotes that can matter count."""
        self._choice = rules.choice(options.columns, (), above)
        above = rules.fields_named(above)
        by_field = {*chain(*self._choice.by_field([*above]).values())}
        self._from_folders = {
            name: (column, text)
            for column, text in above.items()
            if (name := self._field_for(column, is_text=True, is_chosen=column in by_field))
        }
        self._folder_notes: dict[str, str] = {}

    @abstractmethod
    def _bad(self, why: str, hint: str = "Correct the line.") -> BadRow:
        """Return an error for the current line or row."""

    def notes(self) -> list[str]:
        return [*self._folder_notes.values()]

    def expect(self, columns: Sequence[str]) -> None:
        """Take note of columns that the input has, before their cells are converted."""
        self._chosen.update(map(folded, chain(*self._choice.by_field(columns).values())))
        if self._from_folders:
            own = {_field_named(column, self._fields) for column in columns}
            for name in [*self._from_folders]:
                if not own.isdisjoint((name, *self._fields[name].aliases)):
                    del self._from_folders[name]

    def _new_batch(self) -> TableBatch:
        return TableBatch(is_whole=self._is_whole)

    def _add(
        self, batch: TableBatch, documents: list[bytes], numbers: Sequence[int], expiries: Sequence[int | None]
    ) -> None:
        """`expiries`: None for a row without that column."""
        ids = None if self._unchecked else id_column_in(self._schema, documents)
        ids = ids or list(map(self._checked_id, documents, numbers, strict=True))
        batch.keys += map(self._schema.keys.prefix.__add__, ids)
        batch.values += documents
        batch.lines += numbers
        batch.size += sum(map(len, documents))
        batch.expiries += [expiry or 0 for expiry in expiries]
        batch.has_expiry += [expiry is not None for expiry in expiries]
        batch.columns = self._columns()
        batch.lacked = tuple(self._lacked)

    def _columns(self) -> frozenset[str]:
        """Return the fields that every row has a cell for."""
        return frozenset(filter(None, self._field_names.values()) if self._has_header else ())

    def _take_own(self, columns: dict[str, Any], name: str) -> Any:
        """Remove one of the OWN_COLUMNS, and return it unless an option leaves it out. Chosen fields stay exact."""
        taken = columns.pop(name, None) if name in self._own_columns else None
        is_chosen = name == EXACT_FIELDS or not self._chosen or name in self._chosen
        return taken if is_chosen and name not in self._ignored else None

    def _expiries(self, columns: dict[str, list[Any]], count: int) -> list[int | None]:
        """Take them out of the columns. Raises ValueError."""
        cells = self._take_own(columns, EXPIRY) or [None] * count
        return [None if cell is None else self._expiry_in(cell) for cell in cells]

    def _expiry_in(self, cell: str | msgspec.Raw) -> int:
        text = cell if isinstance(cell, str) else bytes(cell).decode()
        return 0 if text in ("null", *self._cells.null) else expiry_of(text.removesuffix(".0"))  # as pandas writes it

    def _add_row(self, batch: TableBatch, columns: Columns, in_quotes: Collection[str] = ()) -> None:
        cell = self._take_own(columns, EXPIRY)
        try:
            expiry = None if cell is None else self._expiry_in(cell)
        except ValueError:
            raise self._bad(f"its {EXPIRY} is not a number of milliseconds since 1970") from None
        if patch := self._take_own(columns, EXACT_FIELDS):
            self._make_exact(columns, patch)
        self._add(batch, [self._document(columns, in_quotes)], [self._number], [expiry])

    def _make_exact(self, columns: Columns, patch: str | msgspec.Raw) -> None:
        """In an edited file, an exact value may be outdated. That a field is missing holds while its cell is empty."""
        null = msgspec.Raw(NULL)
        hint = f"If the other columns are right, pass --ignore {EXACT_FIELDS}."
        try:
            text = text_of_cell(patch, self._bad, spreadsheet=self._spreadsheet) if isinstance(patch, str) else patch
            fields = {} if text == null else decode_columns(text)
        except msgspec.DecodeError, RecursionError:
            raise self._bad(f"its {EXACT_FIELDS} is not a JSON object", hint) from None
        for name, value in fields.items():
            if value == null and name in columns:
                columns[name] = None if columns[name] in ("", null) else columns[name]
            elif self._is_export:
                columns[name] = value
            elif value != null:
                why = f"its {EXACT_FIELDS} has a value for the field {name}, but the file is not an unchanged export"
                raise self._bad(why, hint)

    def _require(self, given: Collection[str]) -> None:
        """Raise BadRow if a row lacks a required field, unless the stored record can supply it."""
        for name, field in self._fields.items():
            if field.required and name not in given and not any(map(given.__contains__, field.aliases)):
                if self._is_whole or name in self._schema.key_names or name in self._columns():
                    hint = "Give it a value. The table's record type has no default for it."
                    raise self._bad(f"it has no value for the field {name}", hint)
                self._lacked[name] = None

    def _checked_id(self, data: bytes, number: int) -> bytes:
        """Return a record's id, and check that the indexes can hold it. The put does too, but cannot name the line."""
        try:
            record_id = self._schema.id_of(data)
            document = parse_document(data) if self._unchecked else {}
            for field in self._unchecked:
                field.parts_in(document)
        except InvalidArgument as error:
            self._number = number
            raise self._bad(error.message.rstrip(".")) from None
        return record_id

    def _document(self, columns: Columns, in_quotes: Collection[str] = ()) -> bytes:
        """A cell that is None is missing."""
        document = {}
        is_expected = False
        for column, cell in columns.items():
            if column not in self._field_names:
                if not is_expected:
                    self.expect([*columns])
                    is_expected = True
                self._field_names[column] = self._field_for(column, is_text=isinstance(cell, str))
            name = self._field_names[column]
            if name is None or cell is None:
                continue
            if name in document:
                raise self._bad(f"two columns stand for the field {name}", "Pass --ignore for one of them.")
            if cell == "" and self._quoted_empty is None:
                self._note_empty(name, is_quoted=column in in_quotes)
            if (value := self._value(name, cell, is_quoted=column in in_quotes)) is not None:
                document[name] = value
        document |= self._folder_values()
        self._require(document)
        return msgspec.json.encode(document)

    def _is_nullable_text(self, name: str | None) -> bool:
        return name in self._fields and self._fields[name].kind == "text" and self._fields[name].nullable

    def _note_empty(self, name: str, *, is_quoted: bool) -> None:
        if not is_quoted or self._is_nullable_text(name):
            self._empty_lines.setdefault(is_quoted, self._number)
        if len(self._empty_lines) > 1:
            raise self._bad(
                f'line {self._empty_lines[True]} has a quoted empty cell, "", and line {self._empty_lines[False]} a '
                "bare one",
                'If "" is an empty text, import the whole file again with --quoted-empty. If it is null, pass '
                "--no-quoted-empty.",
            )

    def _documents(self, columns: dict[str, list[Any]], count: int) -> list[bytes]:
        """Do what `_document` does for each row, column by column. A cell that is None is missing.

        Returns nothing, without any effect, unless `_document` has seen these columns and the rows are all ordinary.
        """
        with suppress(KeyError, BadRow):
            named = [
                (name, cells) for column, cells in columns.items() if (name := self._field_names[column]) is not None
            ]
            fields = {name: self._column(name, cells) for name, cells in named}
            is_ordinary = len(fields) == len(named)
            fields |= {name: [value] * count for name, value in self._folder_values().items()}
            self._require({name for name, values in fields.items() if UNSET not in values})
            if is_ordinary:
                return encode_objects(fields, count)
        return []

    def _column(self, name: str, cells: list[Any]) -> list[Any]:
        """Return `_value` of each cell, with UNSET for None."""

        def value_of(cell: Any) -> Any:
            value = None if cell is None else self._value(name, cell, is_quoted=False)
            return UNSET if value is None else value

        types = set(map(type, cells))
        forms: list[Any] = ["", *self._cells.null] * (str in types) + [msgspec.Raw(NULL)] * (msgspec.Raw in types)
        gaps = [gap for gap in forms if gap in cells] + [None] * (NoneType in types)
        others = [cell for cell in cells if cell not in gaps] if gaps else cells
        if others and (plain := self._plain_values(name, others)):
            if not gaps:
                return plain
            for_gaps, next_plain = list(map(value_of, gaps)), iter(plain).__next__
            return [for_gaps[gaps.index(cell)] if cell in gaps else next_plain() for cell in cells]
        if msgspec.Raw in types:
            return list(map(value_of, cells))
        converted = {cell: value_of(cell) for cell in set(cells)}
        return list(map(converted.__getitem__, cells))

    def _plain_values(self, name: str, cells: list[Any]) -> list[Any] | None:
        field = self._fields.get(name)
        has_rules = name in self._choices or name in self._forms or self._cells.decimal_comma
        if field is None or has_rules or len(set(map(type, cells))) > 1:
            return None
        has_marks = self._spreadsheet is not False and TEXT_MARK in "".join(cells) and any(map(looks_marked, cells))
        return None if has_marks else plain_column(cells, field.kind)

    def _folder_values(self) -> dict[str, msgspec.Raw]:
        values = {name: self._folder_value(name, *source) for name, source in self._from_folders.items()}
        return {name: value for name, value in values.items() if value is not None}

    def _folder_value(self, name: str, column: str, text: str | None) -> msgspec.Raw | None:
        if text is None:
            return msgspec.Raw(NULL) if self._fields[name].nullable else None
        folder = quoted(f"{column}={text}")
        try:
            value = self._value(name, text, is_quoted=False)
        except BadRow as error:
            error.hint = f"That value is from the folder {folder}. Rename it, or pass --ignore {quoted(column)}."
            raise
        self._folder_notes[name] = f"Rows without the field {name} get it from the folder {folder}."
        return value

    def _field_for(self, column: str, *, is_text: bool, is_chosen: bool = False) -> str | None:
        is_chosen = is_chosen or not self._chosen or (folded(column) in self._chosen and column != "")
        if folded(column) in self._ignored or not is_chosen:
            return None
        if (name := _field_named(column, self._fields)) is not None:
            return name
        if not is_text and not self._has_history:  # JSON has kinds of its own
            return column
        problem = f"the table does not know the field {quoted(column)}"
        if (parent := column.partition(".")[0]) in self._fields:
            raise self._bad(problem, f"Give all of {parent} as JSON in one column, or pass --ignore.")
        raise self._bad(
            problem,
            f"`shardkv table show NAME` lists its fields. Rename it, pass --ignore {quoted(column)}, "
            f"or pass --type {quoted(column + '=KIND')} with one of "
            f"{', '.join(KINDS)}.",
        )

    def _value(self, name: str, cell: str | msgspec.Raw, *, is_quoted: bool) -> msgspec.Raw | None:
        """Return the JSON of a field, or None to leave it to its default."""
        field = self._fields.get(name)
        choices = self._choices.get(name)
        if field is None:
            assert not isinstance(cell, str)
            return cell
        try:
            if not isinstance(cell, str):
                if field.nullable and bytes(cell) == NULL:
                    return cell
                data = checked_json(cell, field.kind)
            elif self._has_value(cell, field, choices, is_quoted=is_quoted):
                text = text_of_cell(cell, self._bad, spreadsheet=self._spreadsheet)
                data = json_of(text, field.kind, decimal_comma=self._cells.decimal_comma)
            else:
                return msgspec.Raw(NULL) if field.nullable else None
        except ValueError as error:
            raise self._wrong_value(name, cell, str(error)) from None
        self._check_known(name, cell, data)
        may_round = field.kind == "datetime" and not self._allows_loss
        if may_round and loses_digits(cell if isinstance(cell, str) else bytes(cell).decode()):
            hint = "To keep all digits, use an integer field of nanoseconds. To round it, pass --allow-loss."
            raise self._wrong_value(name, cell, "a time in whole microseconds", hint)
        return data

    def _check_known(self, name: str, cell: str | msgspec.Raw, data: msgspec.Raw) -> None:
        """Raise BadRow for a value that no known record type can read."""
        field, choices = self._fields.get(name, KnownField(0)), self._choices.get(name)
        if choices and msgspec.json.decode(data) not in (*choices, None):
            hint = f"Correct the line. If your program has a new value, pass --type {_type_option(name, field)}."
            if isinstance(cell, str) and cell.lstrip(" ") in choices:
                hint = "If a space follows each delimiter, pass --skip-spaces."
            raise self._wrong_value(name, cell, f"one of {listed(map(str, choices))}", hint)
        if name in self._forms and not self._is_readable(name, data):
            hint = f"Correct the line. If your program has a new type, pass --type {_type_option(name, field)}."
            raise self._wrong_value(name, cell, "a value that a known record type can read", hint)

    def _is_readable(self, name: str, data: msgspec.Raw) -> bool:
        try:
            return fits(msgspec.json.decode(data), self._forms[name])
        except ValueError, RecursionError, msgspec.DecodeError:  # such as a number that no float can hold
            return False

    def _has_value(self, cell: str, field: KnownField, choices: Collection[object] | None, *, is_quoted: bool) -> bool:
        if field.kind != "text":
            return bool(text := cell.strip()) and text not in self._cells.null
        if cell in self._cells.null and not is_quoted:
            return False
        if cell or (choices and "" not in choices):
            return bool(cell)
        return not field.nullable or (is_quoted and bool(self._quoted_empty))

    def _wrong_value(
        self, name: str, cell: str | msgspec.Raw, expected: str, hint: str = "Correct the line."
    ) -> BadRow:
        shown = quoted(cell) if isinstance(cell, str) else bytes(cell).decode()[:60]
        if isinstance(cell, str) and "," in cell and expected.startswith("a number") and not self._cells.decimal_comma:
            hint = "If the comma marks the decimals, pass --decimal-comma. Remove any marks between thousands."
        if isinstance(cell, str) and self._unit == "line" and cell.strip().upper() in USUAL_NULLS:
            hint = f"If that marks a missing value, pass --null {shlex.quote(cell.strip())}."
        return self._bad(f"the field {name} is {shown}, but must be {expected}", hint)


class RecordFile(RecordBuilder):
    """The records in a CSV, TSV or JSON file. `added`: more cells for each. Raises InvalidArgument for options."""

    def __init__(
        self,
        file: BinaryIO,
        name: str,
        rules: RecordRules,
        options: ReadOptions,
        added: FolderColumns,
        above: FolderColumns,
        limits: Limits,
        description: ExportDescription | None,
    ) -> None:
        super().__init__(rules, options, above, description)
        cells = rules.cells
        spreadsheet = description.marked if description and cells.spreadsheet is None else cells.spreadsheet
        own = [each for each in self._schema.key_names if folded(each) not in map(folded, added)]
        likely = [each for each in own if folded(each) in map(folded, self._from_folders)]
        needed = [each for each in own if each not in likely]
        self._open = partial(
            ColumnReader,
            name=name,
            options=options,
            needed=needed,
            whole=True,
            hint=NO_KEY_HINT,
            likely=likely,
            spreadsheet=spreadsheet,
            limits=limits,
        )
        self.reader = self._open(file)
        self.lines = self.reader.lines
        self.detected = self.reader.detected
        self._added = {column: text or "" for column, text in added.items()}
        self._delimited = self.reader.records if isinstance(self.reader.records, DelimitedFile) else None
        self._has_header = self._delimited is not None
        if self._delimited is not None:
            self._spreadsheet = spreadsheet
            names = self._delimited.names
            # A program that leaves names without quotes has a reason to write them around nothing.
            if cells.quoted_empty is None and (description or not self._delimited.quoted_columns(names)):
                self._quoted_empty = True
        elif cells.quoted_empty is not None or cells.spreadsheet or cells.null:
            raise InvalidArgument(
                f"{name} holds JSON.", hint="Omit --null, --quoted-empty and --spreadsheet: they are for CSV."
            )
        if cells.quoted_empty and options.quotes == "text":
            raise InvalidArgument("With --quotes text, no cell is quoted.", hint="Omit --quoted-empty.")

    def needs_all_columns(self) -> bool:
        """Return whether a folder would supply a field that a later record may have. JSON has no header."""
        return self._delimited is None and bool(self._from_folders)

    def find_all_columns(self, file: BinaryIO) -> None:
        """Read the file from a second stream, until it has shown a column for each folder."""
        seen: set[str] = set()
        with suppress(BadRow):  # the import reports it, after the records before it
            for columns, _ in self._open(file).records:
                if not seen.issuperset(columns):
                    seen.update(columns)
                    self.expect([*columns])
                if not self._from_folders:
                    break

    def _bad(self, why: str, hint: str = "Correct the line.") -> BadRow:
        return self.lines.bad(why, hint, line=self._number)

    def notes(self) -> list[str]:
        """Describe what was skipped or interpreted so far."""
        return [*self.reader.notes(), *super().notes()]

    def batches(self, rows_max: int, bytes_min: int) -> Iterator[ImportBatch]:
        """Like `ImportReader.batches`. It reads one record with all checks, and the like ones after it as a block."""
        lines = self.lines
        rows_max = min(rows_max, LOAD_RECORDS)
        batch = self._new_batch()
        single_until = 0
        for columns, _ in self.reader.records:
            self._number = lines.number
            gaps = [text for text in ("", *self._cells.null) if text in columns.values()]
            in_quotes = self._delimited.quoted_columns(gaps) if self._delimited and gaps else ()
            known = self._firsts()
            self._add_row(batch, self._added | columns, in_quotes)
            if self._firsts() != known:  # this record may be what has stopped the block
                single_until = 0
            may_have_block = lines.offset >= single_until and len(batch.keys) < rows_max
            if may_have_block and not self._add_block(batch, rows_max - len(batch.keys)):
                single_until = lines.offset + min(len(lines.ahead), BLOCK_BYTES)
            if len(batch.keys) == rows_max or batch.size >= bytes_min:
                yield batch
                batch = self._new_batch()
        batch.last = True
        yield batch

    def _firsts(self) -> int:
        """Count what only a single record can introduce."""
        return len(self._field_names) + len(self._empty_lines)

    def _add_block(self, batch: TableBatch, records_max: int) -> bool:
        """Returns False, without any effect, if the next records must be read one at a time."""
        try:
            block = self.reader.parse_block(records_max)
            if not block:
                return True
            own = dict(block.exact_columns())
            expiries = self._expiries(own, len(block))
        except ValueError:
            return False
        if any(self._take_own(own, EXACT_FIELDS) or ()) or any(None in own.get(column, ()) for column in self._added):
            return False
        columns = {column: [text] * len(block) for column, text in self._added.items()} | own
        if self._quotes_may_matter(columns, block.ends[-1]):
            return False
        if documents := self._documents(columns, len(block)):
            self.lines.take(block.ends[-1])
            self._add(batch, documents, block.lines, expiries)
        return bool(documents)

    def _quotes_may_matter(self, columns: dict[str, list[Any]], size: int) -> bool:
        """Return whether the quotes of a cell in the next `size` bytes may change its value, or need a remark."""
        if self._delimited is None:
            return False
        if any(self.lines.ahead.find(f'"{text}"'.encode(), 0, size) >= 0 for text in self._cells.null):
            return True
        with_gaps = [
            name for column, cells in columns.items() if (name := self._field_names.get(column)) and "" in cells
        ]
        if not with_gaps or self._quoted_empty is False:
            return False
        found = self._delimited.empty_cells(size)
        if not any(map(self._is_nullable_text, with_gaps)):
            found -= {True}
        return True in found if self._quoted_empty else not found <= self._empty_lines.keys()


class TypedRecords(RecordBuilder):
    """The records in the columns of Parquet or Arrow. `as_json`: the columns whose strings are JSON."""

    _unit = "row"

    def __init__(self, rules: RecordRules, options: ReadOptions, part: InputPart, as_json: set[str]) -> None:
        super().__init__(rules, options, part.columns_above, part.description)
        self._part = part
        self._as_json = as_json
        cells = rules.cells
        if cells.quoted_empty is not None or cells.spreadsheet or cells.decimal_comma or cells.null:
            hint = "Omit --decimal-comma, --null, --quoted-empty and --spreadsheet: they are for CSV."
            raise InvalidArgument(f"{part.name} has typed columns.", hint=hint)

    def _bad(self, why: str, hint: str = "Correct the line.") -> BadRow:
        return self._part.bad(self._number, why, hint.replace("the line", "the row"))

    def field_of(self, column: str) -> tuple[str, tuple[JsonForm, ...]]:
        """Return the kind and the forms of the field that a column fills. Both are empty if they are unknown."""
        name = _field_named(column, self._fields)
        if name is None:
            return "", ()
        kind = self._fields[name].kind
        return kind, self._known_forms.get(name, (JsonForm(kind),))

    def batch(self, columns: dict[str, list[Any]], numbers: range) -> TableBatch:
        self._number = numbers.start
        cells = {column: self._cells_of(column, values) for column, values in columns.items()}
        batch = self._new_batch()
        with suppress(ValueError):  # the row of a bad expiry is found below
            fields = dict(cells)
            expiries = self._expiries(fields, len(numbers))
            is_ordinary = not any(self._take_own(fields, EXACT_FIELDS) or ())
            if is_ordinary and (documents := self._documents(fields, len(numbers))):
                self._add(batch, documents, numbers, expiries)
                return batch
        for at, self._number in enumerate(numbers):
            self._add_row(batch, {column: own[at] for column, own in cells.items()})
        return batch

    def _cells_of(self, column: str, values: list[Any]) -> list[str | msgspec.Raw | None]:
        """Return a text where the field's kind decides the JSON, as for 7.0 or a time. None takes the default."""
        if column in self._own_columns:
            return ["" if each is None else str(each) for each in values]
        field = self._fields.get(self._field_for(column, is_text=False) or "")
        null = msgspec.Raw(NULL) if field is None or field.nullable else None
        as_text = field is not None and field.kind != "text" and (field.kind != "json" or column in self._as_json)
        texts = (str, int, float) if as_text else ()
        raw, encode = msgspec.Raw, msgspec.json.encode
        return [
            null if each is None else str(each) if isinstance(each, texts) else raw(encode(each)) for each in values
        ]
