"""Keeps an import of plain keys out of the tables, queues and logs that exist. See shardkv/key_owners.py.

Invariants: no row of an owner that existed before the import is stored. If the input can be read twice, such a row
fails the import before its first row. An owner that the import creates is recorded before its first row, so that a
resumed import knows it, and is repaired at the end, since the input may have only a part of it.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice, zip_longest

from shardkv.base.units import key_option, printable
from shardkv.errors import AuthError, InvalidArgument, ShardKVError, TryAgain
from shardkv.importing.loop import run_parts
from shardkv.importing.parts import InputPart, RowRules
from shardkv.importing.reader import ImportBatch, ReadOptions
from shardkv.importing.retry_policy import ImportRetryPolicy
from shardkv.importing.sources import ImportInput
from shardkv.importing.storing import RETRY_S, with_progress
from shardkv.importing.tasks import ImportMeter, Note
from shardkv.key_owners import owners_with, possible_prefixes, repair_all, search
from shardkv.layers.owners import ALL_KEYS, KeyOwner, starting_with
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.client.blocking.client_cache import client_at
lazy from shardkv.client.core.locator import Locator

SEARCH_PAGES_MIN = 4
INPUT_BYTES_PER_PAGE = 250_000
"""Reading this much input takes longer than a page of the search for owners, which may spare that."""


class LayerGuard:
    """`new`: the prefixes of the owners that the import creates. `on_new` gets each further one before it is used."""

    def __init__(
        self, db: Client[bytes], new: Collection[bytes], on_new: Callable[[set[bytes]], object] = lambda prefixes: None
    ) -> None:
        self.new = {*new}
        self._db = db
        self._on_new = on_new
        self._existing: dict[bytes, KeyOwner] = {}

    def admit(self, part: InputPart, batch: ImportBatch, warn: Note) -> None:
        """Raise InvalidArgument if a batch has a row of an owner that exists."""
        prefixes = possible_prefixes(batch.keys) - self.new
        if unknown := prefixes - self._existing.keys():
            try:
                found = ImportRetryPolicy(warn, RETRY_S).call(partial(owners_with, self._db._raw, unknown))
            except AuthError as error:
                problem = f"Cannot tell whether {part.name} has rows of a table, queue or log. {error.message}"
                raise AuthError(problem, hint=error.hint) from error
            self._existing |= {owner.prefix: owner for owner in found}
        for owner in filter(None, map(self._existing.get, sorted(prefixes))):
            for key, line in zip_longest(batch.keys, batch.lines):
                if key.startswith(owner.prefix) and owner.owns(key):
                    raise _refusal(part, line, key, owner, self._db.keyspace)
        if new := prefixes - self._existing.keys():
            self._on_new(new)
            self.new |= new


def _refusal(part: InputPart, line: int | None, key: bytes, owner: KeyOwner, keyspace: str) -> InvalidArgument:
    place = f"{part.name}, {part.unit} {line}" if line else part.name
    records = "To add records, use `table import`. " * (owner.KIND == "table")
    delete = f"shardkv delete-range {key_option('--prefix', owner.prefix)} --keyspace {keyspace}"
    return InvalidArgument(
        f"{place}: the key {printable(key[:200])} belongs to {owner}, which exists. Plain writes would break it.",
        detail={owner.KIND: owner.name},
        hint=f"{records}To keep both, import into another --keyspace. To replace the {owner.KIND}, first run "
        f"`{delete}`. If an import of these files has begun it, pass --resume.",
    )


def look_ahead(
    db: Client[bytes], found: ImportInput, rules: RowRules, begun: Collection[bytes], meter: ImportMeter
) -> set[bytes]:
    """Check the whole input, where that is possible and needed. Return the prefixes of the owners that it creates.

    `begun`: those of the run that is resumed. Workers cannot record a prefix before they use it, so an export that they
    store is always read twice.
    """
    if found.map is None and not found.can_resume:
        return set()
    size = sum(part.size for part in found.parts)
    if (found.map is None or rules.options.key is not None) and _has_no_owner(db, rules.options, begun, size):
        return set()
    check = partial(_check_part, db if found.map is None else None, db._locator, begun)
    try:
        results = run_parts(found.parts, rules, check, found.map, meter.for_check(size))
        return {prefix for _, new in results for prefix in new}
    except ShardKVError as error:
        raise with_progress(error, "Nothing was imported.") from error


def _has_no_owner(db: Client[bytes], options: ReadOptions, begun: Collection[bytes], size: int) -> bool:
    """Return whether a short search proves that no key of the input can have an owner."""
    template = options.key if options.key is not None and "{" in options.key else ""
    start = (options.prefix + template.partition("{")[0].partition("}")[0]).encode(errors="surrogateescape")
    with suppress(AuthError, TryAgain):  # the import itself may need less
        pages = search(db._raw, starting_with(start))
        owners = (owner for page in islice(pages, SEARCH_PAGES_MIN + size // INPUT_BYTES_PER_PAGE) for owner in page)
        return all(owner.prefix in begun for owner in owners) and next(pages, None) is None
    return False


def _check_part(
    db: Client[bytes] | None,
    locator: Locator,
    begun: Collection[bytes],
    part: InputPart,
    batches: Iterator[ImportBatch],
    warn: Note,
) -> set[bytes]:
    """The `Destination` that stores nothing."""
    guard = LayerGuard(client_at(locator) if db is None else db, begun)
    for batch in _until_bad_row(batches):
        guard.admit(part, batch, warn)
    return guard.new


def _until_bad_row(batches: Iterator[ImportBatch]) -> Iterator[ImportBatch]:
    """The import stores the rows before a bad one, and then reports that."""
    with suppress(InvalidArgument):
        yield from batches


def repair_imported(db: Client[bytes], prefixes: Collection[bytes], meter: ImportMeter) -> None:
    """Repair the owners that an import has created. Raises the errors of `repair_all`."""

    def report(owner: KeyOwner, keys: int) -> None:
        meter.for_check(0).within_task(0, keys)

    def repair() -> None:
        owners = owners_with(db._raw, prefixes)
        repair_all(db._raw, owners, ALL_KEYS, report, "All rows are stored")

    ImportRetryPolicy(meter.note, RETRY_S).call(repair)
