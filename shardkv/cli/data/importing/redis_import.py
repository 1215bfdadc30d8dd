"""Copies the strings of a Redis, and reports what it left out.

Invariant: the command succeeds only if the source is known to be complete, or the user has accepted less.
"""

from collections import Counter

import click

from shardkv.base.units import counted
from shardkv.cli.data.importing.files import RowsBar
from shardkv.cli.data.outages import despite_overload
from shardkv.cli.options import ClientOptions, announce, as_json, wants_json
from shardkv.cli.terminal import echo
from shardkv.errors import InvalidArgument
from shardkv.importing.redis.copying import copy_redis
from shardkv.importing.redis.progress import RedisTally
from shardkv.importing.redis.source import RedisSource
from shardkv.importing.redis.url import RedisUrl
from shardkv.importing.tasks import ImportMeter


def import_redis(
    target: ClientOptions, url: RedisUrl, prefix: bytes, *, resume: bool, allow_partial: bool, strings_only: bool
) -> None:
    """Copy what can be copied. Then raise InvalidArgument if keys were left out, or may be missing."""
    announce(target, f"Importing {url} into")
    identity = str(url), prefix, str(target)
    with target.client() as db:
        despite_overload(db.ping)
        with RedisSource(url, prefix, db._limits) as source, RowsBar("Importing", source.size()) as bar:
            meter = ImportMeter(bar)
            tally, doubts = copy_redis(db, source, identity, meter, resume=resume, allow_partial=allow_partial)
    notes = []
    if url.database and target.keyspace == "default":
        notes.append("Redis clients find these keys in database 0, which is the keyspace default.")
    _report(tally, notes, doubts)
    if tally.unfit:
        message = f"Could not store {counted(tally.unfit, 'string')}, such as {'; '.join(tally.unfit_examples)}."
        raise InvalidArgument(message, hint="All other strings were imported. Split or rename these in Redis.")
    if doubts and not allow_partial:
        hint = "The imported rows stay. If you expect only a part, pass --allow-partial to exit with 0."
        raise InvalidArgument("The import may be incomplete.", hint=hint)
    if tally.other_types and not (strings_only or allow_partial):
        raise InvalidArgument(
            f"The import lacks {counted(sum(tally.other_types.values()), 'key')} of other types than string.",
            hint="All strings were imported. If you need no other keys, pass --strings-only to exit with 0.",
        )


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
