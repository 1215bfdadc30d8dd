"""Finds the tables of a keyspace. Nothing lists them, so it looks for the keys of their definitions."""

from collections.abc import Iterator
from contextlib import suppress

from shardkv.errors import InvalidArgument, UnsupportedFormat
from shardkv.tables.definition import TableKeys, parse_definition, parse_migration
from shardkv.tables.schema import NAME, check_name
from shardkv.tables.untyped import UntypedTable
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.client.blocking.snapshot import Snapshot

SCAN_KEYS = 1000


def table_names(db: Client[bytes]) -> Iterator[str]:
    """Yield the names of all tables. It skips the other keys of each prefix, so a large table costs no more."""
    start = b""
    while keys := list(db.scan(start, limit=SCAN_KEYS, keys_only=True)):
        for key in keys:
            if (name := possible_table(key)) and key == TableKeys(name).definition:
                yield name
        start = keys[-1] + b"\0"
        if name := possible_table(keys[-1]):
            own = TableKeys(name)
            start = own.definition if keys[-1] < own.definition else own.records[1]


def possible_table(key: bytes) -> str | None:
    """Return the name of the table that a key could belong to."""
    name, colon, _ = key.decode(errors="replace").partition(":")
    return name if colon and NAME.fullmatch(name) else None


def stored_table(db: Client[bytes] | Snapshot[bytes], name: str) -> UntypedTable:
    """Raises InvalidArgument if there is no such table, and UnsupportedFormat."""
    key = TableKeys(check_name(name, "a table")).definition
    data = db.get(key)
    if data is None:
        raise InvalidArgument(
            f"The keyspace {db.keyspace} has no table {name}.",
            hint="`shardkv table list` shows them. A program creates a table with its first write, or with migrate().",
        )
    return UntypedTable(name, parse_definition(data, key))


def named_migrations(db: Client[bytes] | Snapshot[bytes], name: str) -> dict[str, bool]:
    """Return the named migrations of a table, each with whether it is finished."""
    keys = TableKeys(name)
    rows = dict(db.scan(prefix=keys.migration("")))
    finished = {}
    for migration in keys.named_migrations([*rows]):
        key = keys.migration(migration)
        with suppress(UnsupportedFormat):  # `migrate` reports it
            finished[migration] = parse_migration(rows[key], key).finished
    return finished
