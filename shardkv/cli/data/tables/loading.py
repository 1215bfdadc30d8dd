"""`RecordFile`: the records of a table in a CSV, TSV or JSON file. Independent of the client."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import BinaryIO

import msgspec
from msgspec.structs import replace

from shardkv.cli.data.importing.lines import BadRow
from shardkv.cli.data.importing.reader import ColumnReader, ReadOptions
from shardkv.cli.data.importing.rows import Columns, folded, quoted
from shardkv.cli.data.tables.cells import KINDS, check_json, json_of
from shardkv.errors import InvalidArgument
from shardkv.tables.definition import TableDefinition, parse_document
from shardkv.tables.history import KnownField
from shardkv.tables.table import schema_of
from shardkv.tables.untyped import UntypedTable

NULL = b"null"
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


def _spelling(name: str) -> str:
    """Return the form in which "Is Sold" matches is_sold."""
    return folded(name).replace(" ", "_")


class RecordFile:
    """Iterate over it to get the key and the JSON of each record. Raises BadRow.

    `types`, `ignored`, `decimal_comma`: the options --type, --ignore and --decimal-comma.
    """

    def __init__(
        self,
        file: BinaryIO,
        name: str,
        table: UntypedTable,
        options: ReadOptions,
        *,
        types: Mapping[str, str],
        ignored: Collection[str],
        decimal_comma: bool,
    ) -> None:
        self._schema = schema_of(table)
        self._fields = known_fields(table.definition, types)
        indexes = table.definition.maintained().values()
        self._indexed_paths = [field for index in indexes for field in index.fields if field.path]
        self._has_history = bool(table.definition.history.types)
        self._ignored = {*map(folded, ignored)}
        self._decimal_comma = decimal_comma
        self._field_names: dict[str, str | None] = {}
        """By column. None: it is ignored."""
        self.reader = ColumnReader(file, name, options, [*self._schema.key_names], whole=True, hint=NO_KEY_HINT)

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        for columns, _ in self.reader.records:
            data = msgspec.json.encode(self._document(columns))
            try:
                record_id = self._schema.id_of(data)
                self._check_paths(data)
            except InvalidArgument as error:
                raise self.reader.lines.bad(error.message.rstrip(".")) from None
            yield self._schema.keys.prefix + record_id, data

    def _check_paths(self, data: bytes) -> None:
        """Check the indexed values inside fields of JSON. The put does too, but cannot name the line."""
        document = parse_document(data) if self._indexed_paths else {}
        for field in self._indexed_paths:
            field.parts_in(document)

    def _document(self, columns: Columns) -> dict[str, msgspec.Raw]:
        document = {}
        for column, cell in columns.items():
            if column == cell == "":  # every line ends with the delimiter
                continue
            if column not in self._field_names:
                self._field_names[column] = self._field_for(column, is_text=isinstance(cell, str))
            name = self._field_names[column]
            if name in document:
                raise self.reader.lines.bad(f"two columns stand for the field {name}", "Pass --ignore for one of them.")
            if name is not None and (value := self._value(name, cell)) is not None:
                document[name] = value
        for name, field in self._fields.items():
            if field.required and document.keys().isdisjoint((name, *field.aliases)):
                hint = "Give it a value. The table's record type has no default for it."
                raise self.reader.lines.bad(f"it has no value for the field {name}", hint)
        return document

    def _field_for(self, column: str, *, is_text: bool) -> str | None:
        if folded(column) in self._ignored:
            return None
        if column in self._fields:
            return column
        similar = [
            name for name, field in self._fields.items() if _spelling(column) in map(_spelling, (name, *field.aliases))
        ]
        if len(similar) == 1:
            return similar[0]
        if not is_text and not self._has_history:  # JSON has kinds of its own
            return column
        problem = f"the table does not know the field {quoted(column)}"
        if (parent := column.partition(".")[0]) in self._fields:
            raise self.reader.lines.bad(problem, f"Give all of {parent} as JSON in one column, or pass --ignore.")
        raise self.reader.lines.bad(
            problem,
            f"`shardkv table show` lists its fields. Rename it, pass --ignore {quoted(column)}, "
            f"or pass --type {quoted(column + '=KIND')} with one of "
            f"{', '.join(KINDS)}.",
        )

    def _value(self, name: str, cell: str | msgspec.Raw) -> msgspec.Raw | None:
        """Return the JSON of a field, or None to leave it to its default."""
        field = self._fields.get(name)
        try:
            if not isinstance(cell, str):
                if field is not None and not (field.nullable and bytes(cell) == NULL):
                    check_json(cell, field.kind)
                return cell
            assert field is not None
            if (cell if field.kind == "text" else cell.strip()) or (field.kind == "text" and not field.nullable):
                return json_of(cell, field.kind, decimal_comma=self._decimal_comma)
            return msgspec.Raw(NULL) if field.nullable else None
        except ValueError as error:
            raise self._wrong_value(name, cell, str(error)) from None

    def _wrong_value(self, name: str, cell: str | msgspec.Raw, expected: str) -> BadRow:
        shown = quoted(cell) if isinstance(cell, str) else bytes(cell).decode()[:60]
        hint = "Correct the line."
        if isinstance(cell, str) and "," in cell and "number" in expected and not self._decimal_comma:
            hint = "If the comma marks the decimals, pass --decimal-comma. Remove any marks between thousands."
        return self.reader.lines.bad(f"the field {name} is {shown}, but must be {expected}", hint)
