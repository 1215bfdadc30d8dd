"""`shardkv cluster clients` and `disconnect`."""

import click

from shardkv.base.units import counted, printable, rate_text, shortened, size_text, table, time_text
from shardkv.cli.admin_options import plain, with_admin
from shardkv.cli.main import UNAVAILABLE
from shardkv.cli.options import json_option, show
from shardkv.cli.terminal import echo
from shardkv.wire.spans import is_one_key, next_prefix
lazy from shardkv.admin import Admin, Clients, ClientStatus, HeldSnapshot, OpenCall, SlowRequest
lazy from shardkv.metrics import duration_text


@click.command(short_help="List the clients, the busiest first.")
@click.option("-n", "--limit", default=50, type=click.IntRange(0), help="Number of clients to list; 0 lists all.")
@json_option()
@with_admin
def clients(admin: Admin, limit: int) -> int:
    """List the clients of all routers and nodes, the busiest first, with their open calls, snapshots and watches.

    A row has the connections of one process with the same name and user. The name is the option `client_name`, or
    that of Redis's CLIENT SETNAME. Rates cover the last 5 to 10 seconds. Clients with a snapshot are always listed.

    You need the right `monitor`, and see only keys that you may read. Exits with 3 if a server does not answer.

    \b
    Example:
      shardkv cluster clients
      shardkv cluster clients --limit 0 --json
    """
    found = admin.clients(limit=limit or None)
    show(plain(found), _text(found))
    return _report_silent(found, "the clients of {} are missing")


@click.command(short_help="End the connections and snapshots of a client.")
@click.argument("id")
@json_option()
@with_admin
def disconnect(admin: Admin, id: str) -> int:
    """End the connections and open calls of a client, and free its snapshots. `shardkv cluster clients` has the ID.

    The client reconnects and retries its calls, unless its user is revoked: see `shardkv user --help`. A write is still
    applied at most once, and one that has started is never reported as refused. Locks stay until they expire or are
    released.

    You need the right `admin`. Exits with 3 if a server does not answer.

    \b
    Example:
      shardkv cluster disconnect 3f9a1c0b72de
    """
    found = admin.disconnect(id)
    lines = [
        f"Disconnected {_name(each)}: {counted(each.connections, 'connection')} and "
        f"{counted(len(each.snapshots), 'snapshot')}. It can reconnect unless its user is revoked."
        for each in found.clients
    ]
    show(plain(found), "\n".join(lines) or "No server that answered has this client.")
    return _report_silent(found, "it may still be connected to {}")


def _report_silent(found: Clients, effect: str) -> int:
    for name, reason in sorted(found.silent.items()):
        echo(f"Warning: {effect.format(name)}. {reason}", err=True)
    return UNAVAILABLE if found.silent else 0


def _text(found: Clients) -> str:
    header = ("id", "name", "user", "address", "age", "calls/s", "rows/s", "bytes/s", "mostly on", "snapshots")
    parts = [table((*header, "watches", "oldest open call"), [*map(_row, found.clients)])]
    if found.total > len(found.clients):
        parts.append(f"Listed {len(found.clients):,} of {found.total:,} clients. Pass --limit 0 for all.")
    snapshots = [
        (snapshot.id, client.id, _name(client), time_text(snapshot.age_s), range_text(snapshot))
        for client in found.clients
        for snapshot in client.snapshots
    ]
    if snapshots:
        parts.append(table(("snapshot", "client", "name", "age", "range"), snapshots))
    return "\n\n".join(parts)


def _row(client: ClientStatus) -> tuple[str, ...]:
    call = client.oldest_call
    return (
        client.id,
        _name(client),
        client.user or "-",
        client.address if client.connections else "not connected",
        time_text(client.age_s),
        rate_text(client.calls_s),
        rate_text(client.rows_s),
        size_text(client.bytes_s),
        next((f"{name} ({share:.0%})" for name, share in client.load_shares.items()), "-"),
        str(len(client.snapshots) or "-"),
        str(client.watches or "-"),
        "-" if call is None else f"{duration_text(call.seconds)} {call.operation} {range_text(call)}",
    )


def _name(client: ClientStatus) -> str:
    return client.name if client.name.endswith(client.process) else f"{client.name} on {client.process}"


def range_text(item: OpenCall | HeldSnapshot | SlowRequest) -> str:
    """Format a keyspace, with the range if it is known."""
    start, stop = item.start, item.stop
    if start is None:
        return item.keyspace
    first = shortened(printable(start))
    if is_one_key(start, stop):
        keys = f"key {first}"
    elif stop == next_prefix(start):
        keys = f"prefix {first}" if start else "all keys"
    else:
        keys = f"{first or 'the start'} to {'the end' if stop is None else shortened(printable(stop))}"
    return f"{item.keyspace}, {keys}"
