"""`WritePlan`: what a stored definition means for the writes of one declaration. Pure.

It depends on no record, so a client computes it once for each copy of the definition.
"""

from typing import Any, NamedTuple

from shardkv.tables.checks import LackedField, lacked_fields
from shardkv.tables.definition import IndexDefinition, KeyField, TableDefinition
from shardkv.tables.history import TypeHistory
from shardkv.tables.schema import TableSchema


class WritePlan(NamedTuple):
    indexes: dict[str, IndexDefinition]
    """The indexes that writers maintain."""
    has_unique: bool
    compared: set[str]
    """The indexes whose fields the type may misread. A record comes back equal, so for the others its JSON has the
    values that the type reads."""
    lacked: list[LackedField]
    renamed: list[KeyField]
    """The indexed fields that the type may store under other names."""
    unenforced: list[str]
    """The unique indexes that are declared, but that writers do not maintain like that."""
    unfilled: list[str]
    """The unique indexes that are declared and maintained, but may lack entries."""
    is_listed: bool
    """Whether the history has the type, and allows its values."""


def plan_writes(table: TableSchema[Any], stored: TableDefinition) -> WritePlan:
    indexes = stored.maintained()
    declared = {name: index for name, index in indexes.items() if table.declares(name, index)}
    # A table without a type has only copied the stored indexes, and so promises none.
    promised = [name for name, index in table.declared.indexes.items() if index.unique and table.type_mark]
    fields = [field for index in indexes.values() for field in index.fields]
    return WritePlan(
        indexes,
        has_unique=any(index.unique for index in indexes.values()),
        compared={name for name, index in indexes.items() if name in declared and table.transform_mark(name, index)},
        lacked=lacked_fields(table, stored),
        renamed=[field for field in fields if not table.aliases.isdisjoint((field.name, *field.path))],
        unenforced=[name for name in promised if name not in declared],
        unfilled=[name for name, index in declared.items() if index.unique and index.state != "ready"],
        is_listed=not table.type_mark or _is_in_history(table, stored.history),
    )


def _is_in_history(table: TableSchema[Any], history: TypeHistory) -> bool:
    widened = history.with_choices(table.paths, table.choices).with_forms(table.paths, table.forms, table.exact_forms)
    return table.type_mark in history.types and widened is history
