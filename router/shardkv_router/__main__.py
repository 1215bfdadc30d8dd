"""`shardkv router`, or `python -m shardkv_router`: runs a single router process, for example under systemd."""

from typing import Any

import click
lazy import msgspec

from shardkv.servers.server_command import lua_option, old_socket_option, run_server, server_options
lazy from shardkv.base.memory import node_memory_bytes, requested_bytes
lazy from shardkv.base.names import check_name
lazy from shardkv.host.layout import PEERS_FILE, belongs_to_host
lazy from shardkv.servers.config import Config
lazy from shardkv.servers.startup import share_open_files
lazy from shardkv.transport.loop import Main
lazy from shardkv.transport.old_access import OldAccess, OwnerFile
lazy from shardkv_router.process import MEMORY_VARIABLE, RouterProcess, RouterSettings


@click.group()
def router() -> None:
    """Run a router, which forwards the requests of clients to the nodes.

    \b
    Example:
      shardkv router run --name router-1 --meta 127.0.0.1:7401
    """


@router.command()
@click.option("--name", required=True, help="The router's name in the cluster.")
@click.option("--meta", required=True, metavar="HOST:PORT,...", help="Addresses of the metadata processes.")
@click.option("--port", type=int, help="Port for clients.  [default: 7400]")
@click.option("--reuse-port", is_flag=True, help="Share the port with local routers, and open a second, unshared one.")
@click.option("--own-port", type=click.IntRange(1, 65535), help="That second port.  [default: a free one]")
@lua_option
@old_socket_option
@click.option("--old-access", hidden=True)  # an OldAccess as JSON
@server_options
def run(*, meta: str, reuse_port: bool, own_port: int | None, lua: bool | None, **given: Any) -> None:
    """Run a router until SIGTERM.

    \b
    Example:
      shardkv router run --name router-1 --meta 127.0.0.1:7401 --port 7400
    """
    if own_port and (not reuse_port or given["socket"]):
        raise click.UsageError("--own-port needs --reuse-port, and no --socket.")

    def create(config: Config, settings: dict[str, Any]) -> Main:
        check_name(settings["name"], "router")
        if given["old_access"]:
            settings["old_access"] = msgspec.json.decode(given["old_access"], type=OldAccess)
            settings["old_owner"] = OwnerFile(settings["secret"].current()[-1], config.tls.ca_file, config.tls.name)
        shares = share_open_files(config.limits)
        router_settings = RouterSettings(
            **settings,
            meta=meta.split(","),
            peers_file=PEERS_FILE if belongs_to_host(config.cluster.secret_file) else None,
            reuse_port=reuse_port,
            own_port=own_port or 0,
            options=config.router,
            given=config.given,
            memory_bytes=min(filter(None, (node_memory_bytes(), requested_bytes(MEMORY_VARIABLE)))),
            limits=shares.limits,
            reserved_connections=shares.reserved_connections,
        )
        return lambda stop: RouterProcess(router_settings).run(stop)

    run_server("router", create, given, {"cluster.port": given["port"], "router.lua": lua})


if __name__ == "__main__":
    router(prog_name="shardkv router")
