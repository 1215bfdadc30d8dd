"""Copies the strings of a Redis, and reports what it left out.

Invariant: the command succeeds only if the source is known to be complete, or the user has accepted less.
"""

from __future__ import annotations

from collections import Counter

import click

from shardkv.cli.data.importing.redis_progress import RedisProgressFile, RedisTally
from shardkv.cli.data.importing.redis_source import RedisSource
from shardkv.cli.data.importing.redis_url import RedisUrl
from shardkv.cli.options import ClientOptions, announce, as_json, wants_json
from shardkv.cli.progress import RowProgress
from shardkv.cli.terminal import echo
from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.importing.storing import store_rows, with_progress
from shardkv.units import counted


def import_redis(target: ClientOptions, url: RedisUrl, prefix: bytes, *, resume: bool, allow_partial: bool) -> None:
    """Copy what can be copied. Then raise InvalidArgument if strings did not fit, or keys may be missing."""
    announce(target, f"Importing {url} into")
    file = RedisProgressFile(str(url), prefix, str(target))
    with target.client() as db, RedisSource(url, prefix) as source:
        db.ping()
        server = source.server()
        if server.staleness() and not allow_partial:  # old values must not replace newer ones
            hint = "Import from the primary. To import the data that the replica has, pass --allow-partial."
            raise InvalidArgument(f"{server.staleness()} Nothing was imported.", hint=hint)
        tally = source.tally = _starting_point(file, server.run_id, resume=resume)
        try:
            with RowProgress("Importing", source.size()) as progress:
                before = tally.imported
                for page in source.pages():
                    for rows in page:
                        stored = store_rows(db, rows, progress.print)
                        tally.imported += stored.count(True)
                        tally.expired += stored.count(False)
                        progress.show(tally.seen, tally.imported, rows_before=before)
                    if server.run_id and tally.cursor != b"0":
                        file.save(tally)
            doubts = [*dict.fromkeys([*server.doubts(), *source.server().doubts()]), *_unread(tally)]
        except ShardKVError as error:
            raise with_progress(error, _stop_message(tally, file)) from error
        except KeyboardInterrupt:
            raise KeyboardInterrupt(_stop_message(tally, file)) from None
    file.delete()
    notes = server.notes(url.database)
    if url.database and target.keyspace == "default":
        notes.append("Redis clients find these keys in database 0, which is the keyspace default.")
    _report(tally, notes, doubts)
    if tally.unfit:
        message = f"Could not store {counted(tally.unfit, 'string')}, such as {'; '.join(tally.unfit_examples)}."
        raise InvalidArgument(message, hint="All other strings were imported. Split or rename these in Redis.")
    if doubts and not allow_partial:
        hint = "The imported rows stay. If you expect only a part, pass --allow-partial to exit with 0."
        raise InvalidArgument("The import may be incomplete.", hint=hint)


def _starting_point(file: RedisProgressFile, run_id: str, *, resume: bool) -> RedisTally:
    if resume and (tally := file.load(run_id)):
        echo(f"Resuming after {counted(tally.imported, 'row')}.", err=True)
        return tally
    if resume:
        echo("No unfinished import of this Redis in this folder; starting with the first key.", err=True)
    file.delete()
    return RedisTally(run_id=run_id)


def _stop_message(tally: RedisTally, file: RedisProgressFile) -> str:
    if file.is_saved:
        return f"Imported {counted(tally.imported, 'row')}. To continue, run the same command with --resume."
    return f"Imported {counted(tally.imported, 'row')}.{' Another run starts over.' if tally.imported else ''}"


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


def _report(tally: RedisTally, notes: list[str], doubts: list[str]) -> None:
    skipped = dict(Counter(tally.other_types).most_common())
    if skipped:
        types = ", ".join(f"{count:,} {kind}" for kind, count in skipped.items())
        notes = [*notes, f"Skipped {counted(sum(skipped.values()), 'key')} that shardkv has no type for: {types}."]
    for line in (*notes, *(f"Warning: {doubt}" for doubt in doubts)):
        echo(line, err=True)
    if wants_json():
        counts = {"imported": tally.imported, "expired": tally.expired, "past_limits": tally.unfit, "skipped": skipped}
        click.echo(as_json(counts | ({"incomplete": doubts} if doubts else {})))
    else:
        expired = f" Skipped {counted(tally.expired, 'expired row')}." if tally.expired else ""
        click.echo(f"Imported {counted(tally.imported, 'row')}.{expired}", err=True)
