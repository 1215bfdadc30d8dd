"""`shardkv host rebuild-metadata`."""

from functools import partial

import click

from shardkv.base.this_machine import for_sudo
from shardkv.base.units import counted
from shardkv.cli.admin_options import plain
from shardkv.cli.options import SecondsType, json_option, show
from shardkv.cli.terminal import echo
lazy from shardkv.host.layout import parse_host
lazy from shardkv.host.machine import Machine, installation_lock, system_errors
lazy from shardkv.host.maintenance import own_record
lazy from shardkv.host.rebuild import MetadataRebuild


@click.command("rebuild-metadata", short_help="Rebuild the metadata after most members of etcd have lost it.")
@click.option("--lost", metavar="ADDRESS", multiple=True, help="A machine that is gone, or whose etcd is; repeatable.")
@click.option(
    "--timeout",
    default=600,
    type=SecondsType(click.FloatRange(1, 10**6)),
    help="Seconds to wait for the other machines, and for each step.",
)
@json_option()
def rebuild_metadata(lost: tuple[str, ...], timeout: float) -> int:
    """Stop the cluster, set etcd up again, fill it from the directories of the nodes, and start the cluster.

    Run it as root on every machine at once. It changes nothing unless each member of etcd that does not answer is
    empty, or named with --lost. It exits with 1 if the newest data of some shards is missing.

    \b
    Examples:
      shardkv host rebuild-metadata
      shardkv host rebuild-metadata --lost 10.0.0.3
    """
    with system_errors(), installation_lock(shared=False):
        machine = Machine(partial(echo, err=True), dry_run=False)
        host = own_record(may_be_rebuilding=True)
        rebuilt = MetadataRebuild(machine, host, [*map(parse_host, lost)], timeout).run()
    lines = [f"The metadata of {counted(rebuilt.shards, 'shard')} is rebuilt, and the cluster has started."]
    lines += [f"Node {node} cannot start. {reason}" for node, reason in rebuilt.damaged.items()]
    if rebuilt.in_doubt:
        lines.append(
            f"Some shards are not served, because {', '.join(rebuilt.in_doubt)} may have had their newest data. "
            "`shardkv cluster status` says how to continue."
        )
    for address in rebuilt.lost:
        command = f"shardkv host up ADDRESS --join cluster.join --replace {address} --timeout 0"
        lines.append(f"Never start {address} again as it is. To replace it, run `{command}` on an empty machine.")
    if rebuilt.lost:
        lines.append("After that, run `shardkv host restart` on each machine in turn.")
    show({**plain(rebuilt), "changes": machine.changes}, for_sudo("\n".join(lines), of_host_command=True))
    return 1 if rebuilt.in_doubt else 0
