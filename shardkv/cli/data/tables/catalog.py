"""Finds the tables of a keyspace. Nothing lists them, so it looks for the keys of their definitions."""

from collections.abc import Iterator

from shardkv.errors import InvalidArgument
from shardkv.tables.definition import TableKeys, parse_definition
from shardkv.tables.schema import NAME, check_name
from shardkv.tables.untyped import UntypedTable
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.client.blocking.snapshot import Snapshot
lazy from shardkv.tables.ownership import named_migrations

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


def finished_migrations(db: Client[bytes] | Snapshot[bytes], name: str, *, allow_loss: bool) -> list[str]:
    """Return those that an export records. Raises InvalidArgument for an unfinished one, unless `allow_loss`."""
    migrations = named_migrations(db.scan, name)
    if not allow_loss and (unfinished := [each for each, is_finished in migrations.items() if not is_finished]):
        raise InvalidArgument(
            f"The table {name} has not finished the migration {', '.join(unfinished)}, and an export cannot show which "
            "records have passed it.",
            hint="Finish it first, by calling migrate again. To export the records as they are, pass --allow-loss.",
        )
    return [each for each, is_finished in migrations.items() if is_finished]
