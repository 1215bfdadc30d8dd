"""`ArrowRows`: builds keys and values from Arrow batches, as shardkv/importing/rows.py does from text.

    columns                                   key                value
    any, with a template                      from the template  the whole row as JSON
    _key, _value; or key, value               as it is           as it is; JSON unless it is a string or binary
    _key and others, as in a typed export     as it is           the others as JSON

Without a template, `_expires_at_ms` or `expires_at_ms` is the expiry, and `_version` is left out.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import repeat
from typing import Any

import msgspec
import pyarrow as pa

from shardkv.importing.arrow.field_values import DoubtfulValue, FieldValues, NotText, binary_columns
from shardkv.importing.arrow.manifest import EXPIRY, KEY, VALUE, holds_json, is_exported
from shardkv.importing.arrow.stored_values import JSON_BYTES_MIN, expanded_bytes, to_json, to_objects
from shardkv.importing.descriptions import EXACT_FIELDS
from shardkv.importing.exported_records import ExportedRecords
from shardkv.importing.json_objects import encode_objects
from shardkv.importing.key_notations import SAMPLE_ROWS
from shardkv.importing.lines import row_bytes_max
from shardkv.importing.parts import BATCH_BYTES, BATCH_ROWS, InputPart, RowRules
from shardkv.importing.reader import ImportBatch
from shardkv.importing.records import TypedRecords
from shardkv.importing.rows import (
    ROW_NUMBER,
    FolderColumns,
    KeyTemplate,
    check_sizes,
    expiry_of,
    first_duplicate,
    folded,
    format_column,
    listed,
    look_up,
    quoted,
)
from shardkv.importing.tasks import Note

FIRST_ROWS = 8
"""The size of the first batch. A file's own sizes say little: a dictionary stores a repeated large value only once."""
_encode = msgspec.json.Encoder().encode


class ArrowRows:
    """The rows of one part, whose first has the number `first_row`. Raises BadRow, at once if the schema is unfit."""

    def __init__(
        self, part: InputPart, schema: pa.Schema, rules: RowRules, folder_columns: FolderColumns, first_row: int = 1
    ) -> None:
        self.next_row = first_row
        self.batch_rows = FIRST_ROWS
        """The number of rows that should fill the next batch."""
        self.warnings: list[str] = []
        self._part = part
        self._limits = rules.limits
        self._prefix = rules.options.prefix.encode(errors="surrogateescape")
        self._template = None if rules.options.key is None else KeyTemplate(rules.options.key)
        self._added = {name: value for name, value in folder_columns.items() if name not in schema.names}
        if len(set(schema.names)) < len(schema):
            raise part.bad(
                first_row, f"two columns have the name {quoted(first_duplicate(schema.names))}", "Rename one."
            )
        self._choice = rules.choice(part.columns_above)
        try:
            self._stored = self._choice.kept((*schema.names, *self._added))
        except ValueError as error:
            raise part.bad(first_row, str(error), "Correct --columns or --ignore.") from None
        self._paths: dict[str, list[str]] = {}
        self._records: TypedRecords | ExportedRecords | None = None
        as_json = {field.name for field in schema if holds_json(field)}
        self._as_json = as_json | {EXACT_FIELDS}
        self._field_values: dict[str, FieldValues] = {}
        try:
            if (
                rules.table
                and part.description
                and rules.table.takes_as_stored(part.description, rules.options, self._added)
            ):
                self._records = ExportedRecords(rules, part)
            elif rules.table is not None:
                self._records = TypedRecords(rules.table, rules.options, part, as_json)
                self._records.expect([*schema.names, *self._added])
                for name in schema.names:
                    if name not in as_json:
                        kind, forms = self._records.field_of(name)
                        self._field_values[name] = FieldValues(
                            name,
                            forms,
                            part.binary_columns,
                            rules.table.cells.base64,
                            is_json=kind == "json",
                            allow_loss=rules.table.allow_loss,
                        )
            elif self._template is None:
                self._roles = _roles_in(schema, [name for name in self._stored if name not in self._added])
            else:
                fields = [*schema, *(pa.field(name, pa.string()) for name in self._added)]
                self._paths = {name: _path_to(name, fields) for name in self._template.names}
        except ValueError as error:
            raise part.bad(first_row, str(error), "Name the key's columns with --key.") from None
        used = {*self._stored, *(path[0] for path in self._paths.values())}
        if part.description:
            used.add(EXACT_FIELDS)
        self.needed = [name for name in schema.names if name in used]
        """The columns that `batches` reads."""
        for field in map(schema.field, self.needed):
            try:
                to_objects(pa.nulls(0, field.type))
            except (TypeError, NotImplementedError) as error:
                hint = f"Cast the column to a string or a number, or leave it out: --ignore {quoted(field.name)}."
                raise part.bad(first_row, f"its column {quoted(field.name)} {error}", hint) from None

    def binary_names(self, schema: pa.Schema) -> list[str]:
        """Return the columns of a table import that have binary values, at any depth."""
        names = self.needed if self._records is not None else []
        return [name for name in names if any(binary_columns(name, pa.nulls(0, schema.field(name).type)))]

    def batches(self, records: pa.RecordBatch) -> Iterator[ImportBatch]:
        """Convert the next records of the part."""
        while len(records):
            some = records.slice(0, self.batch_rows)
            # The rows so far, which have decided that number, may be much smaller than these.
            while len(some) > 1 and sum(map(expanded_bytes, some.columns)) > 2 * BATCH_BYTES:
                some = some.slice(0, len(some) // 2)
            if len(some) == 1:
                self._check_size(some)
            try:
                batch = self._convert(some)
            except ValueError as error:
                if len(some) == 1 and isinstance(error, NotText):
                    raise self._part.bad(
                        self.next_row,
                        f"its column {quoted(str(error))} is not UTF-8 text, unlike in the first rows",
                        f"Correct the row. Or repeat the whole import with --base64 {quoted(str(error))}, "
                        "which stores all values of that column as base64.",
                    ) from None
                if len(some) == 1 and isinstance(error, DoubtfulValue):
                    raise self._part.bad(self.next_row, *error.args) from None
                if len(some) == 1:
                    raise self._part.bad(self.next_row, str(error)) from None
                self.batch_rows = len(some) // 2  # until the bad row is alone
                continue
            self.next_row += len(some)
            self.batch_rows = max(1, min(BATCH_ROWS, 8 * self.batch_rows, BATCH_BYTES * len(some) // batch.size))
            records = records.slice(len(some))
            yield batch

    def _check_size(self, row: pa.RecordBatch) -> None:
        limit = row_bytes_max(self._limits)
        if sum(expanded_bytes(row.column(name), JSON_BYTES_MIN) for name in self.needed) > limit:
            hint = "Split it into smaller rows, or leave out its large column with --ignore."
            raise self._part.bad(self.next_row, f"it is longer than {limit >> 20} MiB", hint)

    def report(self, note: Note) -> None:
        """Pass on the warnings about the rows."""
        for warning in self.warnings + (self._records.notes() if self._records else []):
            note(f"{self._part.name}: {warning}")

    def _convert(self, records: pa.RecordBatch) -> ImportBatch:
        count = len(records)
        if isinstance(self._records, ExportedRecords):
            texts = {name: to_json(records.column(name), holds_json=name in self._as_json) for name in self.needed}
            return self._records.batch(texts, range(self.next_row, self.next_row + count))
        columns = {
            name: _objects(name, records.column(name), self._field_values.get(name, to_objects)) for name in self.needed
        }
        if self._records is not None:
            columns |= {name: [text] * count for name, text in self._added.items()}
            return self._records.batch(columns, range(self.next_row, self.next_row + count))
        expiries = [0] * count
        values = None
        samples: list[tuple[str, str]] = []
        if self._template is None:
            key, value, expiry = self._roles
            keys = _as_bytes(key, columns.pop(key), is_key=True)
            if key != KEY:
                samples += [("key", each.decode(errors="replace")) for each in keys[:SAMPLE_ROWS]]
            if expiry in columns:
                expiries = _expiries(columns.pop(expiry))
            if value in columns:
                values = _as_bytes(value, columns[value], is_key=False)
            columns.pop("_version", None)
        else:
            columns |= {name: [text] * count for name, text in self._added.items()}
            keys = self._keys(self._template, records, columns, samples)
            columns = {name: columns[name] for name in self._stored}
        if values is None:
            values = encode_objects(columns, count)
        if self._prefix:
            keys = [self._prefix + each for each in keys]
        key_sizes = list(map(len, keys))
        value_sizes = list(map(len, values))
        check_sizes(min(key_sizes), 0, self._limits)
        check_sizes(max(key_sizes), max(value_sizes), self._limits)
        numbers = list(range(self.next_row, self.next_row + count))
        return ImportBatch(keys, values, expiries, numbers, sum(key_sizes) + sum(value_sizes), key_samples=samples)

    def _keys(
        self,
        template: KeyTemplate,
        records: pa.RecordBatch,
        columns: dict[str, list[Any]],
        samples: list[tuple[str, str]],
    ) -> list[bytes]:
        pieces: list[Iterable[str]] = []
        for literal, name, spec in template.parts:
            pieces.append(repeat(literal, len(records)))
            if name is None:
                continue
            top, *below = self._paths.get(name, [name])
            fields = list(range(self.next_row, self.next_row + len(records))) if name == ROW_NUMBER else columns[top]
            if below:
                column = records.column(top)
                for step in below:
                    column = column.flatten()[column.type.get_field_index(step)]
                fields = to_objects(column)
            texts = _formatted(name, fields, spec)
            samples += zip(repeat(name), texts[:SAMPLE_ROWS])
            if (padded := template.padded.get((name, spec))) and padded.problem(texts):
                at = next(at for at, text in enumerate(texts) if padded.problem([text]))
                self.warnings += template.order_warning(name, spec, texts[at], f"Row {self.next_row + at}")
            pieces.append(texts)
        return list(map(str.encode, map("".join, zip(*pieces, strict=True))))


def _objects(name: str, column: pa.Array, convert: Callable[[pa.Array], list[Any]]) -> list[Any]:
    try:
        return convert(column)
    except NotText, DoubtfulValue:
        raise
    except UnicodeError:
        raise ValueError(f"its column {quoted(name)} is not UTF-8 text") from None
    except (ValueError, IndexError) as error:
        raise ValueError(f"its column {quoted(name)} cannot be stored ({error})") from None


def _roles_in(schema: pa.Schema, names: list[str]) -> tuple[str, str, str]:
    """Return the names for the key, the value and the expiry. Only the first is sure to be in the schema."""
    if KEY in names:
        others = [name for name in names if name not in (KEY, VALUE, EXPIRY, "_version")]
        if VALUE in names and others and not is_exported(schema):  # in an export, they are fields of the value
            raise ValueError(f"besides {KEY} and {VALUE}, it has {listed(others)}")
        return KEY, VALUE, EXPIRY
    spelled = {folded(name): name for name in names}
    if not spelled.keys() >= {"key", "value"}:
        raise ValueError(f'it has no "key" and "value" but {listed(names)}')
    roles = spelled["key"], spelled["value"], spelled.get("expires_at_ms", "expires_at_ms")
    if others := [name for name in names if name not in roles]:
        raise ValueError(f"besides key and value, it has {listed(others)}")
    return roles


def _path_to(name: str, columns: list[pa.Field]) -> list[str]:
    """Return the column with this name, or else the column and fields that its dots separate."""
    fields = {field.name: field for field in columns}
    path = []
    for step in name.split(".") if look_up(fields, name) is None else [name]:
        found = look_up(fields, step)
        if found is None:
            names = listed(column.name for column in columns)
            raise ValueError(f"it has no column {quoted(name)}, which its key needs, only {names}")
        path.append(found.name)
        fields = {field.name: field for field in found.type} if pa.types.is_struct(found.type) else {}
    return path


def _formatted(name: str, fields: list[Any], spec: str) -> list[str]:
    """Return the text that a column adds to each key: the same as for its JSON in a text file."""
    kinds = set(map(type, fields))
    if kinds == {str} and not spec and all(fields):
        return fields
    if kinds == {int} and (not spec or spec[-1] in "dxXob"):
        return list(map(format, fields, repeat(spec)))
    if float in kinds and not spec and any(type(each) is float and abs(each) >= 2**53 for each in fields):
        raise ValueError(
            f"its {quoted(name)} is a float from 2^53, so this id may have lost digits; write the column as integers "
            f"or strings, or accept the rounded number with {{{name}:.0f}} in --key"
        )
    exact = (field if isinstance(field, str) else msgspec.Raw(_encode(field)) for field in fields)
    return [format_column(name, {name: field}, spec) for field in exact]


def _as_bytes(name: str, fields: list[Any], *, is_key: bool) -> list[bytes]:
    kinds = set(map(type, fields))
    if kinds == {bytes}:
        return fields
    if type(None) in kinds:
        raise ValueError(f"its {quoted(name)} is null")
    if is_key and not kinds <= {str, int, float}:
        raise ValueError(f"its {quoted(name)} is neither a string nor a number")
    return [field.encode() if isinstance(field, str) else _encode(field) for field in fields]


def _expiries(fields: list[Any]) -> list[int]:
    expiries = [field or 0 for field in fields]
    if set(map(type, expiries)) == {int} and min(expiries) >= 0:
        return expiries
    # pandas turns integers into floats if one of them is missing.
    return [expiry_of(str(each).removesuffix(".0")) for each in expiries]
