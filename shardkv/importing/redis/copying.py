"""`copy_redis`: stores the strings of a Redis, and finds out whether keys may be missing."""

from typing import Any

from shardkv.base.units import counted
from shardkv.errors import InvalidArgument
from shardkv.importing.parts import Batches, InputPart, RowRules
from shardkv.importing.reader import ImportBatch, ReadOptions
from shardkv.importing.redis.progress import RedisProgressFile, RedisTally
from shardkv.importing.redis.source import RedisSource
from shardkv.importing.run import store_input
from shardkv.importing.sources import ImportInput
from shardkv.importing.tasks import ImportMeter, Note
lazy from shardkv.client.blocking.client import Client


class _RedisPart(InputPart):
    has_exact_expiries = False

    def __init__(self, source: RedisSource) -> None:
        super().__init__(str(source.url), 0, None)
        self._source = source
        self.doubts_at_end: list[str] = []

    def batches(self, rules: RowRules, note: Note) -> Batches:
        tally = self._source.tally
        for page in self._source.pages():
            yield from page
            if tally.cursor != b"0":
                yield ImportBatch(done=tally.seen, position=tally.cursor)
        self.doubts_at_end += self._source.server().doubts()


def copy_redis(
    db: Client[Any], source: RedisSource, identity: object, meter: ImportMeter, *, resume: bool, allow_partial: bool
) -> tuple[RedisTally, list[str]]:
    """Return the counts, and the reasons why keys may be missing. `identity`: that of the progress file."""
    server = source.server()
    if server.staleness() and not allow_partial:  # old values must not replace newer ones
        hint = "Import from the primary. To import the data that the replica has, pass --allow-partial."
        raise InvalidArgument(f"{server.staleness()} Nothing was imported.", hint=hint)
    record = RedisProgressFile(identity, server.run_id, meter.note, resume=resume)
    source.tally = record.scanned
    part = _RedisPart(source)
    found = ImportInput([part], None, has_unique_keys=True)
    store_input(db, found, RowRules(ReadOptions(), db._limits), record, meter, resume=resume)
    for text in server.notes(source.url.database):
        meter.note(text)
    return record.tally(), [*dict.fromkeys([*server.doubts(), *part.doubts_at_end]), *_unread(source.tally)]


def _unread(tally: RedisTally) -> list[str]:
    reasons = []
    if tally.denied:
        reasons.append(f"This user may not read {counted(tally.denied, 'key')}. For all keys, use one with ~*.")
    if tally.moved:
        reasons.append(
            f"The server sent the reads of {counted(tally.moved, 'key')} to another one in its Redis Cluster. Import "
            "each primary, while no slots move."
        )
    return reasons
