"""Commands for single keys: put, get, delete, pop, incr, batch, exists, ttl, expire and persist; and ping."""

import math
import os
import sys
from typing import Any

import click

from shardkv.base.units import counted, printable_value
from shardkv.cli.json_output import current_output
from shardkv.cli.key_arguments import key_options
from shardkv.cli.main import NOT_FOUND
from shardkv.cli.options import (
    BYTES,
    KEY,
    SECONDS,
    VALUE,
    ClientOptions,
    WordsCommand,
    announce,
    as_fields,
    in_shell,
    json_option,
    printable,
    read_value,
    show,
    wants_json,
    with_target,
)
from shardkv.cli.terminal import echo, escaped_bytes
from shardkv.errors import ShardKVError

_default = click.option(
    "--default",
    type=VALUE,
    metavar="TEXT",
    help="Print this if the key does not exist, and exit with 0; `-` reads it from standard input.",
)
existence_option = json_option("Print whether the key exists as a JSON object.")


@click.command(cls=WordsCommand)
@click.argument("key", type=KEY)
@click.argument("value", type=BYTES)
@click.option(
    "--ttl", type=SECONDS, metavar="SECONDS", help="Expire the key after this many seconds.  [default: never]"
)
@click.option("--keep-ttl", is_flag=True, help="Let the key expire when it would have without this write.")
@click.option("--if-absent", is_flag=True, help="Write only if the key does not exist.")
@click.option(
    "--if-version", type=int, metavar="VERSION", help="Write only if the key has this version (0: does not exist)."
)
@key_options
@json_option("Print the new version as a JSON object.")
@with_target
def put(target: ClientOptions, /, key: bytes, value: bytes, **options: Any) -> None:
    """Store VALUE under KEY. Pass `-` as VALUE to read it from standard input.

    By default, the value is on disk when the command returns; see --durability of `shardkv cluster up`.
    Exits with 1 if --if-absent or --if-version does not match; `get --with-version` prints a key's version.

    \b
    Example:
      shardkv put user:1000 John
      shardkv put photo:7 - < photo.jpg
      shardkv put session:7 open --ttl 3600 --if-absent
    """
    if value == b"-" and not in_shell():
        value = read_value(target)
    with target.client() as db:
        version = db.put(key, value, **options)
    show({"version": version}, "ok" if in_shell() else None)


@click.command(cls=WordsCommand)
@click.argument("key", type=KEY)
@_default
@click.option("--with-version", is_flag=True, help="Print the version and a tab before the value.")
@key_options
@json_option("Print key, value and version as a JSON object.")
@with_target
def get(target: ClientOptions, key: bytes, *, default: bytes | None, with_version: bool) -> int:
    """Print the value of KEY, byte for byte. Exits with 1 if the key does not exist.

    On a terminal, control characters are escaped.

    \b
    Example:
      shardkv get user:1000
      shardkv get photo:7 > photo.jpg
    """
    with target.client() as db:
        row = db.get(key, None if default is None else (default, 0), with_version=True)
    if row is None:
        return not_found(key)
    value, version = row
    if wants_json():
        show({**as_fields(key, value), "version": version})
    else:
        _print_value(value, version if with_version else None)
    return 0


def _print_value(value: bytes, version: int | None = None) -> None:
    """Print a value unchanged, or on a terminal escaped and with a newline. In the shell, escape it to one line."""
    if in_shell():
        click.echo(printable_value(value) if version is None else f"{version}\t{printable_value(value)}")
        return
    if version is not None:
        value = b"%d\t%b" % (version, value)
    sys.stdout.flush()
    sys.stdout.buffer.write(escaped_bytes(value) + b"\n" if sys.stdout.isatty() else value)
    sys.stdout.buffer.flush()


@click.command(cls=WordsCommand)
@click.argument("keys", metavar="KEY...", type=KEY, nargs=-1, required=True)
@key_options
@json_option("Print how many keys were deleted as a JSON object.")
@with_target
def delete(target: ClientOptions, keys: tuple[bytes, ...]) -> int:
    """Delete one or more keys. Exits with 1 if any of them did not exist.

    \b
    Example:
      shardkv delete user:1000
      shardkv delete user:1001 user:1002
    """
    count = len(set(keys))
    announce(target, f"Deleting {counted(count, 'key')} in")
    with target.client() as db:
        existed = int(db.delete(keys[0])) if count == 1 else db.delete_many(keys)
    current_output().is_answer = True
    if existed == count or wants_json():
        show({"deleted": existed}, "ok" if in_shell() else None)
    elif count == 1:
        return not_found(keys[0])
    else:
        click.echo(f"{existed} of {count} keys existed and were deleted.", err=True)
    return 0 if existed == count else NOT_FOUND


@click.command(cls=WordsCommand)
@click.argument("key", type=KEY)
@_default
@key_options
@json_option("Print key and value as a JSON object.")
@with_target
def pop(target: ClientOptions, key: bytes, *, default: bytes | None) -> int:
    """Delete KEY and print the value it had, atomically. Exits with 1 if the key did not exist.

    \b
    Example:
      shardkv pop ticket:1
    """
    announce(target, "Deleting 1 key in")
    with target.client() as db:
        value = db.pop(key, default)
    if value is None:
        return not_found(key)
    if wants_json():
        show(as_fields(key, value))
    else:
        _print_value(value)
    return 0


@click.command(cls=WordsCommand)
@click.argument("key", type=KEY)
@click.argument("amount", type=int, required=False)
@click.option("--by", type=int, help="Same as AMOUNT.")
@click.option("--ttl", type=SECONDS, metavar="SECONDS", help="Set a new TTL.  [default: keep the current one]")
@click.option("--ttl-if-new", type=SECONDS, metavar="SECONDS", help="Set a TTL only if the key does not exist yet.")
@key_options
@json_option()
@with_target
def incr(target: ClientOptions, /, key: bytes, amount: int | None, *, by: int | None, **ttls: float | None) -> None:
    """Atomically add AMOUNT (default: 1) to the number stored under KEY, and print the result.

    AMOUNT can be negative. A key that does not exist counts as 0.

    \b
    Example:
      shardkv incr visits
      shardkv incr stock:42 -3
      shardkv incr calls:10.0.0.7 --ttl-if-new 60
    """
    if amount is not None and by is not None:
        raise click.UsageError("AMOUNT and --by are the same; pass only one of them.")
    with target.client() as db:
        increment = next((number for number in (amount, by) if number is not None), 1)
        total = db.incr(key, increment, **ttls)
    show({"value": total}, total)


@click.command(cls=WordsCommand)
@click.argument("pairs", metavar="KEY VALUE [KEY VALUE]...", nargs=-1, required=True)
@click.option("--no-atomic", is_flag=True, help="Let each shard store or refuse its own values.")
@key_options
@json_option("Print how many values were stored as a JSON object.")
@with_target
def batch(target: ClientOptions, pairs: tuple[str, ...], *, no_atomic: bool) -> None:
    """Store several values at once: all of them, or none.

    Pass `-` as one VALUE to read it from standard input.

    \b
    Example:
      shardkv batch '{order:7}state' paid '{order:7}total' 12.50
    """
    keys = [KEY.convert(word, None, click.get_current_context()) for word in pairs[::2]]
    if len(pairs) % 2:
        raise click.UsageError(f"No VALUE for KEY {printable(keys[-1])}.")
    values = [os.fsencode(word) for word in pairs[1::2]]
    if b"-" in values and not in_shell():
        if values.count(b"-") > 1:
            raise click.UsageError("Only one VALUE can be `-`, because standard input can be read only once.")
        values[values.index(b"-")] = read_value(target)
    try:
        with target.client() as db, db.batch(atomic=not no_atomic) as write_batch:
            write_batch.put_many(keys, values)
    except ShardKVError as error:
        error.hint = error.hint.replace("atomic=False", "--no-atomic")
        raise
    show({"stored": len(values)}, f"ok, {counted(len(values), 'value')} stored" if in_shell() else None)


@click.command(cls=WordsCommand)
@click.argument("key", type=KEY)
@key_options
@existence_option
@with_target
def exists(target: ClientOptions, key: bytes) -> int:
    """Exit with 0 if KEY exists, and with 1 if it does not.

    \b
    Example:
      shardkv exists user:1000 && echo yes
    """
    with target.client() as db:
        return _report_existence("yes", key, exists=db.exists(key))


@click.command(cls=WordsCommand)
@click.argument("key", type=KEY)
@key_options
@json_option("Print a JSON object. null means that the key never expires.")
@with_target
def ttl(target: ClientOptions, key: bytes) -> int:
    """Print the seconds until KEY expires, or `inf` if it never does. Exits with 1 if the key does not exist.

    \b
    Example:
      shardkv ttl session:7
    """
    with target.client() as db:
        seconds = db.ttl(key)
    if seconds is None:
        return not_found(key)
    show({"ttl": None if seconds == math.inf else seconds}, seconds)
    return 0


@click.command(cls=WordsCommand)
@click.argument("key", type=KEY)
@click.argument("seconds", type=SECONDS)
@key_options
@existence_option
@with_target
def expire(target: ClientOptions, key: bytes, seconds: float) -> int:
    """Expire KEY in SECONDS from now, without changing its value. Exits with 1 if the key does not exist.

    \b
    Example:
      shardkv expire session:7 3600
    """
    with target.client() as db:
        return _report_existence("ok", key, exists=db.expire(key, seconds))


@click.command(cls=WordsCommand)
@click.argument("key", type=KEY)
@key_options
@existence_option
@with_target
def persist(target: ClientOptions, key: bytes) -> int:
    """Remove the TTL of KEY, so that it never expires. Exits with 1 if the key does not exist.

    \b
    Example:
      shardkv persist session:7
    """
    with target.client() as db:
        return _report_existence("ok", key, exists=db.persist(key))


def _report_existence(word: str, key: bytes, *, exists: bool) -> int:
    """Report whether the key exists: as JSON, as `word` in the shell, and always by the returned exit code."""
    if not exists and not wants_json():
        return not_found(key)
    current_output().is_answer = True
    show({"exists": exists}, word if in_shell() else None)
    return 0 if exists else NOT_FOUND


@click.command()
@json_option()
@with_target
def ping(target: ClientOptions) -> None:
    """Measure the round trip time to the router.

    \b
    Example:
      shardkv ping
      shardkv --router 10.0.0.5:7400 ping --json
    """
    with target.client() as db:
        db.ping()
        round_trip_ms = db.ping()
    fields = {"router": target.router, "round_trip_ms": round(round_trip_ms, 3)}
    show(fields, f"{target.router} answered in {round_trip_ms:.2f} ms.")


def not_found(key: bytes) -> int:
    """Report a missing key on stderr, and return the exit code."""
    echo(message := f"Not found: {printable(key)}", err=True)
    current_output().fail("not_found", message, detail={"key": key})
    return NOT_FOUND
