"""The options and start that the commands `meta run`, `node run` and `router run` share."""

import sys
from collections.abc import Callable
from typing import Any, Literal, NoReturn
lazy from pathlib import Path

import click
lazy import msgspec

from shardkv.base.paths import expand_home
from shardkv.errors import ConfigError
lazy from shardkv.base.data_directory import make_secret
lazy from shardkv.base.secret_file import SecretFile
lazy from shardkv.servers.config import SECURE_FILES, Config, load_config
lazy from shardkv.servers.logs import configure_logging
lazy from shardkv.servers.startup import advertised, check_bind, guarded
lazy from shardkv.transport.loop import Main, run_program
lazy from shardkv.transport.tls import Tls

config_option = click.option(
    "--config",
    "config_file",
    type=expand_home,
    metavar="FILE",
    help="TOML configuration file, or `-`; options take precedence.",
)
secure_option = click.option("--secure", is_flag=True, default=None, hidden=True)
"""`cluster up --secure` passes this to its processes."""
insecure_option = click.option(
    "--insecure",
    is_flag=True,
    default=None,
    help="Serve other accounts or machines without a login.",
)
old_socket_option = click.option("--old-socket", hidden=True)
"""`host up --adopt` passes this to nodes and routers."""
lua_option = click.option(
    "--lua/--no-lua", default=None, help="Let all Redis clients run scripts, or none.  [default: the owner's]"
)
durability_option = click.option(
    "--durability",
    type=click.Choice(["always", "interval", "os"]),
    help="When a write is acknowledged.  [default: always]",
)


def combined[C: Callable[..., Any]](*options: Callable[[Any], Any]) -> Callable[[C], C]:
    """Combine options to one decorator, for commands that share them."""

    def add_options(command: C) -> C:
        for option in reversed(options):
            command = option(command)
        return command

    return add_options


server_options = combined(
    click.option("--bind", metavar="HOST", help="Address to listen on.  [default: 127.0.0.1]"),
    click.option("--advertise", metavar="HOST[:PORT]", help="Address for other processes.  [default: the bound one]"),
    click.option(
        "--zone",
        metavar="NAME",
        envvar="SHARDKV_ZONE",
        help="Its zone, such as a data center; replicas go to different ones.  [default: $SHARDKV_ZONE, or none]",
    ),
    click.option(
        "--secret-file", metavar="FILE", help="File with the cluster's secret.  [default: trust every process]"
    ),
    click.option("--socket", metavar="PATH", help="Unix socket that processes of the same user connect to."),
    config_option,
    click.option("--log-file", metavar="FILE", help="Log to this file, with rotation, instead of stderr."),
    insecure_option,
    secure_option,
)
"""The options of every program. Pass their values, with --name and --port, to `run_server`."""


def tls_of(config: Config) -> Tls | None:
    """Load the certificates of a server; None: TLS is off. Raises ConfigError."""
    section = config.tls
    if not section.cert_file and not config.cluster.secure:
        return None
    files = (section.ca_file, section.cert_file, section.key_file) if section.cert_file else SECURE_FILES
    return Tls(*files, name=section.name, mode=section.mode)


def run_server(
    kind: Literal["node", "router", "metadata process"],
    create: Callable[[Config, dict[str, Any]], Main],
    given: dict[str, Any],
    more: dict[str, object],
) -> NoReturn:
    """Load the configuration, run a server until SIGTERM, and exit with the code that it returns.

    `given`: the values of `server_options`. `more`: further options, by key of the configuration. `create` gets the
    configuration and all `ServerSettings` except the limits, and returns the server: a function that runs until the
    event that it gets is set.
    """

    def prepare_and_start() -> int:
        keys = ("bind", "advertise", "zone", "insecure", "secure", "secret_file")
        options = {f"cluster.{key}": given[key] for key in keys}
        config = load_config(given["config_file"], options | more)
        cluster, name, socket, log_file = config.cluster, given["name"], given["socket"], given["log_file"]
        advertise = cluster.advertise or None
        if socket is None or kind == "router":
            check_bind(cluster.bind, insecure=cluster.insecure or config.is_secure)
        if socket is None:
            advertised(cluster.bind, 0, advertise)  # raises InvalidArgument, before the port is known
        configure_logging(
            name, log_file=Path(expand_home(log_file)) if log_file else None, **msgspec.structs.asdict(config.logs)
        )
        if cluster.secret_file and kind == "metadata process" and config.metadata.store == "embedded":
            make_secret(Path(cluster.secret_file))
        secret = SecretFile(cluster.secret_file) if cluster.secret_file else None
        if config.requires_users and secret is None and socket is None:
            raise ConfigError(["Users need the cluster's secret, by which processes know each other. Set secret_file."])
        port = cluster.port if given["port"] is None else given["port"]
        settings = {"name": name, "bind": cluster.bind, "port": port, "advertise": advertise, "socket": socket}
        settings |= {
            "secret": secret,
            "tls": tls_of(config),
            "requires_users": config.requires_users,
            "allows_anonymous": config.auth.anonymous,
            "serves_all_accounts": cluster.insecure,
            "old_socket": given.get("old_socket"),
            "zone": cluster.zone,
        }
        return run_program(create(config, settings))

    sys.exit(guarded(prepare_and_start))
