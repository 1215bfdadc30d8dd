"""Looks after the tables, queues and logs of which a restore puts back only some keys. See shardkv/key_owners.py.

A whole keyspace needs none of this: a backup has whole transactions, and workers notice that it was replaced.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager

from shardkv.backup.restoring.lost_keys import LostKeys
from shardkv.backup.results import OnProgress, Progress
from shardkv.base.units import counted, key_option
from shardkv.errors import InvalidArgument, InvalidRecord, ShardKVError, UniqueViolation
from shardkv.key_owners import repair_all, search
from shardkv.layers.owners import KeyOwner, starting_with
from shardkv.queues.format import ALL_QUEUES, QueueKeys, queue_of
from shardkv.queues.ownership import wake_workers
from shardkv.tables.definition import TableKeys
from shardkv.tables.ownership import TableOwner, named_migrations
from shardkv.wire.spans import overlap
lazy from shardkv.client.blocking.client import Client

HOW_TO_MIGRATE = (
    "Do not repeat the restore. Call migrate() without a name, with a function that converts these records, and "
    "returns those that are already migrated unchanged."
)


def note_written(db: Client[bytes], keys: Iterable[bytes]) -> None:
    """Wake the workers of the queues that have got running jobs, whose leases may have ended."""
    names = {queue_of(key)[0] for key in keys if key.startswith(ALL_QUEUES) and b"}:run:" in key}
    for name in sorted(filter(None, names)):
        wake_workers(db._raw, QueueKeys(name))


def check_migrations(
    db: Client[bytes], owners: Iterable[KeyOwner], open_saved: Callable[[bytes], AbstractContextManager[Client[bytes]]]
) -> None:
    """Raise InvalidArgument if saved records would miss a named migration of their table, or pass it twice.

    `open_saved`: loads the saved keys with a prefix.
    """
    for table in owners:
        if isinstance(table, TableOwner) and (now := named_migrations(db.scan, table.name)):
            with open_saved(TableKeys(table.name).migration("")) as saved:
                then = named_migrations(saved.scan, table.name)
            if names := sorted(name for name in now | then if not (now.get(name) and then.get(name))):
                raise InvalidArgument(
                    f"The saved and the present records of {table} have not all passed the migration "
                    f"{', '.join(names)}, so they cannot be mixed.",
                    detail={"table": table.name},
                    hint=f"Nothing was changed. Restore `{key_option('--prefix', table.prefix)} --as OTHER`, and "
                    "finish the migration in both keyspaces. Then pipe the records that you want from `table query` "
                    "into `table import --replace`.",
                )


def repair_restored(db: Client[bytes], owners: Iterable[KeyOwner], prefix: bytes, on_progress: OnProgress) -> None:
    def report(owner: KeyOwner, keys: int) -> None:
        on_progress(Progress("comparing", keys))

    repair_all(db._raw, owners, starting_with(prefix), report, f"The keys of keyspace {db.keyspace} are restored")


def repair_after_loss(db: Client[bytes], lost: Sequence[LostKeys], prefix: bytes, on_progress: OnProgress) -> None:
    """The keys that came back are older than those of the other shards. `lost`: one for each restored state."""
    wanted, losses = starting_with(prefix), [loss for each in lost for loss in each.losses]
    spans = {overlap(wanted, loss.tokens) if isinstance(loss.start, bytes) else wanted for loss in losses}
    owners: dict[bytes, KeyOwner] = {}
    try:
        for number, page in enumerate(page for span in filter(None, spans) for page in search(db._raw, span)):
            owners |= {owner.prefix: owner for owner in page}
            on_progress(Progress("comparing", number))
        found = [owners[each] for each in sorted(owners)]
        tables = [each for each in found if isinstance(each, TableOwner)]
        missed = [*filter(None, (_missed_migrations(db, each, lost) for each in tables))]
        try:
            repair_restored(db, found, prefix, on_progress)
        except (InvalidArgument, UniqueViolation) as error:
            error.hint = "\n".join([error.hint, *missed, *[HOW_TO_MIGRATE] * bool(missed)])
            raise
        if missed:
            lines = [f"The lost keys of keyspace {db.keyspace} are back, but not all are migrated:", *missed]
            raise InvalidRecord("\n".join(lines), hint=HOW_TO_MIGRATE)
    except InvalidArgument, UniqueViolation:
        raise
    except ShardKVError as error:
        error.hint = (
            f"The lost keys of keyspace {db.keyspace} are back, but its indexes were not checked. Once it serves, "
            f"run `shardkv table verify TABLE --repair --keyspace {db.keyspace}` for each of its tables."
        )
        raise


def _missed_migrations(db: Client[bytes], table: TableOwner, lost: Sequence[LostKeys]) -> str:
    """Return a sentence about the records that have come back from before a named migration, if there are any."""
    keys = TableKeys(table.name)
    progress = {key: version for key, _, version in db.scan(prefix=keys.migration(""), with_version=True)}
    names, count, example = set[str](), 0, b""
    for state in lost:
        later = keys.named_migrations([key for key, version in progress.items() if state.is_later(key, version)])
        span = overlap(keys.records, starting_with(state.prefix)) if later else None
        for key, _, version in db.scan(*span, with_version=True) if span else ():
            if state.has_come_back(key, version) and table.owns(key):
                names.update(later)
                count, example = count + 1, example or key
    if not count:
        return ""
    records = f"{counted(count, 'record')} of {table}, such as {example.decode()},"
    return f"The migration {', '.join(sorted(names))} has run since {records} were saved."
