"""`shardkv meta`: runs a single metadata process, for example with systemd, or rebuilds its store."""

import os
from dataclasses import asdict
from importlib import import_module
from pathlib import Path
from typing import Any

import click

from shardkv.base.paths import expand_home
from shardkv.cli.options import expected_router_option, json_option, shape_options, show
from shardkv.cli.progress import message_when_slow
from shardkv.servers.server_command import config_option, run_server, server_options
lazy from shardkv.base.data_directory import PRIVATE_UMASK
lazy from shardkv.base.names import check_name
lazy from shardkv.cli.admin.local_cluster import check_cluster_id, check_selection
lazy from shardkv.host.layout import belongs_to_host
lazy from shardkv.servers.config import Config, load_config
lazy from shardkv.servers.metadata.founding import Founding
lazy from shardkv.servers.metadata.service import MetaSettings, run_meta
lazy from shardkv.servers.metadata.store import parse_store
lazy from shardkv.servers.startup import share_open_files
lazy from shardkv.topology.documents import ClusterDocument
lazy from shardkv.transport.loop import Main


@click.group()
def meta() -> None:
    """Run a metadata process, which knows which node owns which shard, or rebuild its data.

    \b
    Example:
      shardkv meta run --data-dir /var/lib/shardkv/meta --nodes 3
    """


@meta.command()
@click.argument("directory", metavar="DIR", type=click.Path(), default="shardkv-data")
@click.option(
    "--accept-data-loss",
    "accepted",
    multiple=True,
    metavar="NODE",
    help="Replace the shards of this lost node by older copies, or by empty shards; repeatable.",
)
@click.option(
    "--store",
    default="embedded",
    metavar="STORE",
    help="`embedded`, or etcd://HOST:PORT,HOST:PORT/NAME, which must be empty. For etcds://, also pass --config.",
)
@expected_router_option
@config_option
@json_option("Print the report as a JSON object.")
def rebuild(directory: str, accepted: tuple[str, ...], store: str, config_file: str | None) -> int:
    """Rebuild the metadata store of a stopped cluster from the directories of its nodes.

    DIR is the cluster's data directory. An existing metadata store is kept beside the new one. Exits with 1 if the
    newest data of some shards is missing, so that they cannot be served, or if the existing store cannot be read, so
    that an old copy of a directory may go unnoticed.

    For a cluster on several machines, collect the directories of all nodes in DIR, without their tables:
    docs/store-tools.md shows how.

    For each shard, the replica with the latest writes becomes the primary, and the others catch up with it. New shards
    and jobs get much higher ids afterward, so that they differ from any that an absent node knows. An absent node that
    returns adds what only it knew. If that concerns more than about 100 shards of a new, restored or dropped keyspace,
    it asks for another rebuild instead.

    \b
    Example:
      shardkv meta rebuild shardkv-data
      shardkv meta rebuild nodes --store etcd://10.0.0.1:2379,10.0.0.2:2379/shop
    """
    is_named = click.get_current_context().get_parameter_source("directory") is not click.core.ParameterSource.DEFAULT
    check_selection(directory if is_named else None, "the argument DIR")
    check_cluster_id(directory)
    os.umask(PRIVATE_UMASK)
    with message_when_slow(f"Reading the directories of the nodes in {directory} ..."):
        rebuilding = import_module(
            "shardkv_node.offline.meta_rebuild"
        )  # by name: this package must not import the node
        report = rebuilding.rebuild(directory, accepted, store=store, metadata=load_config(config_file).metadata)
    show(asdict(report), report.as_text())
    return 1 if report.missing or report.kept_is_unreadable else 0


# Units start this command with their keys as they are, and the refusal of an ambiguous one would be an outage.
@meta.command(context_settings={"default_map": {"escaped": False}})
@click.option(
    "--store",
    metavar="STORE",
    help="`embedded`, or etcd://HOST:PORT,HOST:PORT/NAME for several machines.  [default: embedded]",
)
@click.option("--data-dir", metavar="DIR", help="Directory of the embedded store.")
@click.option("--name", default="meta", help="Name of this process; unique among those that share an etcd.")
@click.option("--port", default=7401, type=click.IntRange(0, 65535), help="Port; 0 picks a free one.")
@click.option("--nodes", type=int, help="Number of nodes to wait for before shards are placed.  [default: 3]")
@click.option("--replicas", type=int, help="Copies of each shard: 1, 3 or 5.  [default: 1]")
@click.option("--founders", type=int, hidden=True)  # `host up` passes these three; see servers/metadata/founding.py
@click.option("--own-nodes", default=1, hidden=True)
@click.option("--existing", is_flag=True, hidden=True)
@shape_options
@server_options
def run(store: str | None, data_dir: str | None, **given: Any) -> None:
    """Run a metadata process until SIGTERM. It stores which node owns which shard, and places new shards.

    Names in --advertise are resolved for each connection, so the address of a machine can change.

    \b
    Examples:
      shardkv meta run --data-dir /var/lib/shardkv/meta --bind 127.0.0.1 --port 7401 --nodes 3
      shardkv meta run --store etcd://10.0.0.1:2379,10.0.0.2:2379/shop --name meta-2 --bind 10.0.0.2 --insecure
    """

    def create(config: Config, settings: dict[str, Any]) -> Main:
        cluster = config.cluster
        initial = ClusterDocument(
            cluster_id="",
            nodes_wanted=cluster.nodes,
            replicas=cluster.replicas,
            partition=cluster.partition,
            shards=cluster.shards,
            split_at=[key.encode() for key in sorted(set(cluster.split_at) - {""})],
        )
        named = {key.removeprefix("cluster.") for key in config.given}
        if initial.split_at:
            named.add("shards")
        check_name(settings["name"], "metadata process")
        founding = None
        if given["founders"] is not None:
            founding = Founding(
                name=settings["name"],
                machines=given["founders"],
                own_nodes=given["own_nodes"],
                sizes_shards="cluster.shards" not in config.given,
            )
        shares = share_open_files(config.limits)
        options = MetaSettings(
            **settings,
            store=parse_store(config.metadata.store, config.metadata),
            data_dir=Path(expand_home(data_dir)) if data_dir is not None else None,
            initial=initial,
            defaults=tuple(key for key in ("partition", "shards", "split_at") if key not in named),
            switches={
                name: getattr(cluster, name)
                for name in ("read_leases", "gather_primaries")
                if f"cluster.{name}" in config.given
            },
            founding=founding,
            existing=given["existing"],
            lease_s=config.metadata.lease_ms / 1000,
            etcd_zones=config.metadata.etcd_zones,
            by_host_up=belongs_to_host(cluster.secret_file),
            limits=shares.limits,
            reserved_connections=shares.reserved_connections,
        )
        return lambda stop: run_meta(options, stop)

    shape = {f"cluster.{key}": given[key] for key in ("nodes", "replicas", "partition", "shards", "split_at")}
    run_server("metadata process", create, given, {"metadata.store": store, **shape})
