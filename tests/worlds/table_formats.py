"""Tables of format 1, which shardkv reads, writes and upgrades, but does not create."""

from msgspec.structs import replace

from shardkv.tables.definition import encode_definition
from shardkv.tables.table import schema_of


def empty_format_1(table):
    """Return the keys and values of a declared table that has format 1 and no record."""
    schema = schema_of(table)
    indexes = {name: replace(index, layout="spread") for name, index in schema.declared.indexes.items()}
    return {schema.keys.definition: encode_definition(replace(schema.declared, format=1, stamp=None, indexes=indexes))}
