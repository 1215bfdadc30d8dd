"""`shardkv web` and `shardkv cluster slow`."""

import os
import time
from pathlib import Path

import click
lazy import msgspec

from shardkv.base.units import table
from shardkv.cli.admin.cluster_clients import range_text
from shardkv.cli.admin_options import plain, with_admin
from shardkv.cli.main import UNAVAILABLE
from shardkv.cli.options import json_option, router_address, router_options, show
from shardkv.servers.server_command import config_option, insecure_option, secure_option
lazy from shardkv.admin import Admin, SlowRequest, SlowRequests
lazy from shardkv.base.data_directory import SECRET_VARIABLE
lazy from shardkv.base.extras import require_extras
lazy from shardkv.base.secret_file import SecretFile
lazy from shardkv.client.core.connection_settings import to_target
lazy from shardkv.metrics import SLOW_S, duration_text, spent_text
lazy from shardkv.servers.config import load_config
lazy from shardkv.servers.logs import configure_logging
lazy from shardkv.servers.web.process import WebProcess
lazy from shardkv.transport.loop import run_program


@click.command(short_help="Serve the status page and Prometheus metrics.")
@router_options
@click.option("--bind", metavar="HOST", default="127.0.0.1", help="Address to listen on.")
@click.option("--port", "--web-port", type=int, help="Port to listen on; 0 picks a free one.  [default: 7480]")
@insecure_option
@click.option("--secret-file", metavar="FILE", help="File with the secret of a cluster on several machines.")
@click.option("--old-access", type=click.Choice(["open", "anonymous"]), hidden=True)  # until `host close-old-access`
@click.option("--old-owner", type=int, hidden=True)  # the only other account to which "open" applies
@secure_option
@config_option
@click.option("--log-file", metavar="FILE", help="Log to this file, with rotation, instead of stderr.")
@click.pass_context
def web(
    ctx: click.Context,
    router: str | None,
    data_dir: str | None,
    bind: str,
    port: int | None,
    insecure: bool | None,
    old_access: str | None,
    old_owner: int | None,
    secure: bool | None,
    secret_file: str | None,
    config_file: str | None,
    log_file: str | None,
) -> int:
    """Serve a read-only status page at / and Prometheus metrics at /metrics, for the whole cluster, until Ctrl-C.

    Needs the extra `web`. `shardkv cluster up --web` runs this command for you.

    Other accounts than its own and root must log in as a user with the right `monitor`, unless this command or the
    cluster has --insecure.

    By default, it answers only requests for localhost or an IP address. For other machines, pass --bind. That needs a
    --config with TLS, users and the secret, or --insecure on a network that you trust. With TLS it serves HTTPS, except
    on loopback. It keeps 256 connections, and closes the oldest idle one for a new one.

    \b
    Example:
      shardkv web
      shardkv web --router 10.0.0.1:7400 --secret-file /etc/shardkv/secret
    \f
    # Limits of the status page

    The page updates every 2 seconds, loads nothing from other sites, and needs a browser from mid-2024 or later. A row
    of its map shows up to 96 shards, preferring those with problems or high load. Each process keeps the history for
    the charts in memory, so a crash loses it unless the page was open or /metrics was scraped.
    """
    require_extras(["web"])
    config = load_config(
        config_file, {"cluster.web_port": port, "cluster.secret_file": secret_file, "cluster.secure": secure}
    )
    path = config.cluster.secret_file or os.environ.get(SECRET_VARIABLE)
    if router and router.startswith("unix:"):
        router = to_target([router])  # a comma is a part of the path
    address = router_address(ctx, router, data_dir)
    secret = SecretFile(path) if path else None
    process = WebProcess(
        address, bind, config, secret=secret, insecure=bool(insecure), old_access=old_access, old_owner=old_owner
    )
    configure_logging("web", log_file=Path(log_file) if log_file else None, **msgspec.structs.asdict(config.logs))
    if not log_file:
        click.echo(f"Serving {process.url} and {process.url}/metrics for the cluster at {address}. Ctrl-C stops it.")
    return run_program(process.run)


@click.command(short_help="List recent slow requests, and name slow nodes.")
@click.option("-n", "--limit", default=20, type=click.IntRange(1), help="Number of requests to list.")
@json_option()
@with_admin
def slow(admin: Admin, limit: int) -> int:
    """List recent requests that took over 100 ms, newest first, with where the time went, and name slow nodes.

    A request that went through a router can appear twice: as the router saw it, and as its node did. The first
    of them names its client and the range of its keys. You see only ranges that you may read.

    Each router and node keeps its last 100, and adds at most 10 per second. An entry names up to eight shards.
    docs/cli-cluster.md explains the parts of its time. Exits with 3 if a server does not answer.

    \b
    Example:
      shardkv cluster slow
      shardkv cluster slow --limit 100 --json
    \f
    # Where the time of a request goes

    The names in JSON are in parentheses.

    - process paused (`paused`): The process was stopped or swapped out, got no CPU, or was blocked by one long piece of
    work.

    - network (`network`): The request arrived late, or waited behind others on its connection.

    - disk sync (`sync`): A write waited for the disk.

    - write stall (`stall`): A write waited for flushes or compactions to catch up.

    - waiting for a lock (`lock`): A transaction or snapshot held keys of the request's shards.

    - commit (`commit`): The rest of a write: waiting for earlier writes, logging and applying it.

    - waiting for replicas (`replicas`): The rest of a read or write of a replicated shard, which the followers must
    confirm. One slow node therefore raises the latency of the others.

    - waiting for node (`node`): A router waited for an answer, or for a shard to become available. See the entries of
    that node.

    - processing (`work`): Everything else, such as reading tables.
    """
    found = admin.slow_requests()
    del found.requests[limit:]
    show(plain(found), _slow_text(found))
    return UNAVAILABLE if found.silent else 0


def _slow_text(found: SlowRequests) -> str:
    notes = [f"Node {name} is slow. {reason}" for name, reason in sorted(found.slow_nodes.items())]
    notes += [f"No report from {name}: {problem}" for name, problem in sorted(found.silent.items())]
    listing = f"No request has taken longer than {duration_text(SLOW_S)}."
    if found.requests:
        header = (
            "when",
            "took",
            "operation",
            "keys",
            "client",
            "range",
            "shard",
            "node",
            "seen by",
            "where the time went",
        )
        listing = table(header, [_row(request) for request in found.requests])
    return "\n".join([*notes, "", listing]).lstrip("\n")


def _row(request: SlowRequest) -> tuple[str, ...]:
    return (
        time.strftime("%b %d %H:%M:%S", time.localtime(request.at_ms / 1000)),
        duration_text(request.seconds),
        request.operation,
        str(request.rows or "-"),
        request.client or "-",
        range_text(request) or "-",
        ",".join(map(str, request.shards)) or "-",
        ",".join(request.nodes) or "-",
        request.process,
        spent_text(request) + (f"; failed with {request.error}" if request.error else ""),
    )
