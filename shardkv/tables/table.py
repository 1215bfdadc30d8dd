"""`Table`: a program's declaration of a table. Pure."""

from collections.abc import Mapping, Sequence
from typing import Any

from shardkv.errors import InvalidArgument
from shardkv.public import public
from shardkv.tables.definition import TableDefinition
from shardkv.tables.schema import FieldNames, TableSchema


@public("shardkv")
class Table[Record]:
    """The declaration of a table. It makes no request; pass it to `db.table` or `tx.table`.

        ORDERS = Table("orders", Order, key=("customer", "number"), indexes={"by_state": ("state", "placed")})

    `name`: all keys of the table start with it and a colon. `record_type`: a dataclass, a msgspec struct or a pydantic
    model. `key`: the field or fields that identify a record. `indexes`, `unique`: the fields of each index, by its
    name. In a unique index, no two records have the same values, unless one of the values is None. A field of an
    index may be nested ("address.city"), each item of a list ("tags[]"), or ignore case ("casefold(email)").
    `tag`: make the first field of the key the {tag}, so that records with the same value in it share a shard, with
    their entries in indexes that start with that field, and with the records of other tagged tables that have this
    value. `tag_indexes`: other indexes whose first field is the {tag}.

    Writes keep the stored fields that the type lacks. `removed`: the fields that they erase instead, by their names in
    the JSON, such as "fax" or "lines.note". `drop_unknown`: erase all, also those of newer programs.

    Raises InvalidArgument.

    **Types.** The fields of keys and indexes are str, int, float, Decimal, bool, UUID, date, datetime or enums. Indexed
    fields may also be None, which sorts first. Other fields can have any type that the record's library converts. A put
    rejects a record that would change if it were stored and read back.

    Enums sort by their values. In a field of a key or an index, either all datetimes have a time zone or none has. A
    write or a query with the other kind raises InvalidArgument; only `migrate` may add zones. A datetime is stored with
    its offset but without the name of its zone, so keep that name in another field if you calculate with local times.

    **Indexes.** `[]` takes the items of a list, set or tuple. Only one field of an index may have it, and a record with
    an empty list is not in that index. In a unique index, no two records may share an item. A nested field may be in a
    dataclass, struct, model or TypedDict, and is None if its parent is.

    An index entry is a key, so an indexed value of more than about 64 KB raises KeyTooLarge. The unique value of an
    expiring record is safe while the clocks of the nodes differ by less than a tenth of the TTL. That margin is at
    least one second, and at most ten minutes.
    """

    def __init__(
        self,
        name: str,
        record_type: type[Record],
        *,
        key: FieldNames,
        indexes: Mapping[str, FieldNames] | None = None,
        unique: Mapping[str, FieldNames] | None = None,
        tag: bool = False,
        tag_indexes: str | Sequence[str] = (),
        removed: str | Sequence[str] = (),
        drop_unknown: bool = False,
    ) -> None:
        self.name = name
        self.record_type = record_type
        self._schema = TableSchema(
            name,
            record_type,
            key=key,
            indexes=indexes,
            unique=unique,
            tag=tag,
            tag_indexes=tag_indexes,
            removed=removed,
            drop_unknown=drop_unknown,
        )

    def __repr__(self) -> str:
        return f"<Table {self.name} of {self.record_type.__name__}>"

    def __getstate__(self) -> dict[str, Any]:
        """Pickle only the declaration, so that the schema is free to change. These names are a stored format."""
        state = vars(self).copy()
        schema = state.pop("_schema")
        return state | {
            "_key_names": schema.key_names,
            "_index_names": schema.index_names,
            "_declared": schema.declared,
            "_removed": sorted(schema.removed),
            "_drop_unknown": schema.drop_unknown,
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        declared: TableDefinition = state["_declared"]
        fields = state["_index_names"]
        self._schema = TableSchema(
            self.name,
            self.record_type,
            key=state["_key_names"],
            indexes={name: fields[name] for name, index in declared.indexes.items() if not index.unique},
            unique={name: fields[name] for name, index in declared.indexes.items() if index.unique},
            tag=declared.tag,
            tag_indexes=[name for name, index in declared.indexes.items() if index.tag],
            removed=state.get("_removed", ()),
            drop_unknown=state.get("_drop_unknown", False),
        )


def schema_of[Record](table: Table[Record]) -> TableSchema[Record]:
    """Return the schema of what a program has passed as a table. Raises InvalidArgument."""
    if not isinstance(table, Table):
        raise InvalidArgument(
            f"Expected a Table, got {table!r:.60}.", hint="Declare one with Table(name, record_type, key=...)."
        )
    return table._schema
