"""`shardkv host`: sets up the machines of a cluster."""

import os
import shlex
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal

import click

from shardkv.base.names import check_zone
from shardkv.base.paths import expand_home
from shardkv.base.this_machine import for_sudo
from shardkv.cli.admin.host_rebuild import rebuild_metadata
from shardkv.cli.admin.host_service import service
from shardkv.cli.admin.renewal import renew_certificates, secret
from shardkv.cli.admin_options import plain
from shardkv.cli.main import USAGE
from shardkv.cli.options import (
    SecondsType,
    as_json,
    json_option,
    needless_yes_option,
    show,
    wants_json,
    yes_option,
)
from shardkv.cli.terminal import echo
from shardkv.cli.wait_limit import with_wait_limit
from shardkv.errors import LaunchError
from shardkv.host.findings import SKIPPABLE_CHECKS, HostFinding
from shardkv.host.layout import ADMIN_FILE, ETC, NODES_MAX, ROUTERS_MAX, is_host_name, parse_host, read_host
from shardkv.limits import SHARDS_MAX
from shardkv.servers.server_command import combined
lazy from shardkv.base.extras import require_extras
lazy from shardkv.host import adoption, credentials, maintenance, single_machine
lazy from shardkv.host import uninstall as uninstalling
lazy from shardkv.host.capacity import Capacity
lazy from shardkv.host.disks import mount_point, parse_directory
lazy from shardkv.host.join_file import parse_peers
lazy from shardkv.host.machine import Machine, system_errors
lazy from shardkv.host.optional.checks import service_findings
lazy from shardkv.host.request import HostUpRequest
lazy from shardkv.host.single_machine import served_directories
lazy from shardkv.host.up import Result, host_check, host_up

JOIN_FILE = "cluster.join"
_OWN_ADDRESS = "<own>"


@click.group()
def host() -> None:
    """Set up a cluster on several machines. Needs the extras `etcd` and `tls`.

    \b
    Example:
      shardkv host up 10.0.0.1 --peers 10.0.0.1,10.0.0.2,10.0.0.3
      shardkv host up 10.0.0.2 --join cluster.join
    """


host.add_command(rebuild_metadata)
host.add_command(renew_certificates)
host.add_command(secret)
host.add_command(service)


def _node_count(ctx: click.Context, option: click.Parameter, text: str | None) -> object:
    return text if text in (None, "auto") else click.IntRange(1, NODES_MAX)(click.INT(text, option, ctx), option, ctx)


_machine_options = combined(
    click.option("--peers", metavar="A,B,C", help=f"Create a cluster of these 3 or 5 machines, and write {JOIN_FILE}."),
    click.option("--join", metavar="FILE", help="The join file of the cluster. With --peers: where to write it."),
    click.option(
        "--replace",
        metavar="[OLD]",
        is_flag=False,
        flag_value=_OWN_ADDRESS,
        help="Take the place of the lost machine OLD. Without OLD: of the one that had this address. If OLD is this "
        "machine's former address, it keeps its data.",
    ),
    click.option("--adopt", metavar="DIR", help="With --peers: take over the running cluster of `cluster up` in DIR."),
    click.option(
        "--nodes", metavar="N|auto", callback=_node_count, help="Nodes on this machine. auto: one per 4 cores."
    ),
    click.option("--disk", "disks", metavar="DIR", multiple=True, help="A mounted disk for its nodes; repeatable."),
    click.option(
        "--routers", type=click.IntRange(1, ROUTERS_MAX), help="Routers on this machine. They share one port."
    ),
)
_skip_option = click.option(
    "--skip-check",
    "skipped",
    metavar="NAME",
    type=click.Choice(SKIPPABLE_CHECKS),
    multiple=True,
    help=f"Continue although this check fails: {', '.join(SKIPPABLE_CHECKS)}; repeatable.",
)


@host.command(short_help="Install and start this machine's part of a cluster.")
@click.argument("address")
@_machine_options
@click.option(
    "--shards",
    type=click.IntRange(1, SHARDS_MAX),
    help="Shards of a new cluster.  [default: 32; with the three options above, also at least 2 per node]",
)
@click.option(
    "--zone",
    metavar="NAME",
    help="Zone of this machine, such as a data center; replicas go to different ones. It is remembered; '' removes it.",
)
@click.option(
    "--read-leases/--no-read-leases",
    default=None,
    help="Faster replicated reads that depend on clocks. The cluster remembers it.  [default: off]",
)
@click.option(
    "--gather-primaries/--no-gather-primaries",
    default=None,
    help="Keep the primaries on few nodes until one is busy. The cluster remembers it.  [default: off]",
)
@click.option("--dry-run", is_flag=True, help="Only check the machine, and list the changes.")
@click.option(
    "--timeout",
    default=600,
    type=SecondsType(click.FloatRange(0)),
    help="Seconds to wait for the cluster; 0: do not wait.",
)
@_skip_option
@json_option()
def up(**options: Any) -> int:
    """Install and start this machine's part of a cluster with etcd, TLS, users and three replicas, under systemd.

    ADDRESS is the IPv4 or IPv6 address or host name at which the others reach this machine. If it is not one of the
    peers, the machine is added to the running cluster. Run the command as root. It is safe to repeat, and then needs
    only ADDRESS.

    By default, a machine has one node and one router. Repeat the command with higher numbers or more disks at any time.

    docs/several-machines.md is the guide.

    \b
    Examples:
      shardkv host up 10.0.0.1 --peers 10.0.0.1,10.0.0.2,10.0.0.3
      shardkv host up 10.0.0.2 --join cluster.join
      shardkv host up 10.0.0.2 --nodes auto --disk /mnt/a --disk /mnt/b
      shardkv host up 10.0.0.7 --join cluster.join --replace 10.0.0.2
    \f
    # Host names and zones

    With a host name, the machine listens on all its interfaces.

    A machine remembers its zone, and `--replace` keeps that of the lost machine unless you pass `--zone`. To set or
    change it later, run `shardkv host up ADDRESS --zone NAME`, which restarts the machine's nodes, routers and metadata
    process. Do that on one machine at a time, then run `shardkv cluster rebalance`. `--zone ''` removes the zone.

    # Several nodes and disks

    If you create a cluster with --nodes, --disk or --routers, its default keyspace has at least two shards for each
    node of all peers, unless you pass `--shards`. Other keyspaces get 16 shards by default, and adopted ones keep
    theirs. The status says when that is too few. Several nodes on a machine also turn off `replace_on_same_host`, so
    that no repair puts two copies on one machine.

    Mount a new disk before you pass it: the command refuses a directory on the root file system, unless you create
    `DIR/shardkv` yourself.

    # What an adoption keeps

    The cluster keeps its keys, versions, cursors, locks, users, series of backups, secret, CA, client port, status page
    and settings. Its configuration is copied to every machine. So is a certificate of your own, which must therefore
    name all peers, and the machines that you add later. `cluster.join` then contains its private key. After you renew
    it in `/etc/shardkv`, run `host up ADDRESS --join cluster.join` on that machine to update the file.

    Rights that you had granted to `anonymous` apply only at the old address. To extend them to all machines, remove
    `anonymous = false` from each configuration, and restart.

    # New addresses of peers

    If a peer's replacement has a new address, keep the updated join file. The other machines learn that address. One
    that was off while all peers changed needs `host up ADDRESS --join` with that file.
    """
    _require_cryptography()
    request = _request(**options)
    echo(f"{'Dry run for' if request.dry_run else 'Setting up'} {request.address} ...", err=True)
    result = host_up(request, _report_progress)
    show(plain(result), for_sudo("\n".join(_summary(request, result)), of_host_command=True))
    _check_services(result.failures)
    return USAGE if result.problems else 0


@host.command(short_help="Name the problems of this machine, and change nothing.")
@click.argument("address", required=False)
@_machine_options
@json_option()
def check(address: str | None, **options: Any) -> int:
    """Check this machine, and name each problem with its remedy. It changes nothing. Run it as root.

    It checks the ports in both directions, the room on the disks, paths and their owners, the configuration, the
    version of etcd, the certificates, the clocks, and the services of `host service`. On a machine that is not set up,
    pass ADDRESS and the options that you plan for `host up`; without them, it checks only those services.

    Exits with 2 if there is a problem, and with 1 if there are only warnings.

    \b
    Examples:
      shardkv host check
      shardkv host check 10.0.0.2 --join cluster.join
    \f
    # What the checks find

    - `ports`: wrong addresses, taken ports, and firewalls in both directions, once the other machine is set up.
    - `room`: full disks, and too little room for an adopted cluster.
    - `paths`: files that the user `shardkv` cannot use.
    - `config`: mistakes in the configuration.
    - `etcd`: an etcd that is missing, or older than the running members.
    - `certificates`: those that are invalid, or expire within 30 days.
    - `clocks`: a peer that is over a second ahead or behind.
    - `system`: no root or systemd, or an installation that the services cannot read.
    - `services`: one of `host service` that does not run, or cannot write and delete a small object in its location.
    That stops no other command.
    - `data`: disks that are not mounted, and files of another cluster that are in the way.
    - `cluster`: a machine or an option that does not fit the running cluster.

    `host up`, `restart` and `upgrade` stop for what would make them fail or do harm, and warn of the rest.
    `--skip-check NAME` overrides any check but the last two; `--force` overrides none.
    """
    with system_errors():
        own = read_host()
        if address is None and not any(options.values()) and served_directories():
            return _show_findings("", [*service_findings(None)])
    _require_cryptography()
    if address is None:
        if own is None:
            raise click.UsageError("This machine is not set up. Pass its ADDRESS, with --peers or --join.")
        address = own.address
    request = _request(
        address,
        **options,
        shards=None,
        zone=None,
        read_leases=None,
        gather_primaries=None,
        dry_run=True,
        timeout=1,
        skipped=(),
    )
    echo(f"Checking {request.address} ...", err=True)
    findings = host_check(request)
    with system_errors():
        return _show_findings(request.address, [*findings, *service_findings(own)])


def _show_findings(address: str, findings: list[HostFinding]) -> int:
    text = "\n".join(f"{'Problem' if each.stops else 'Warning'}: {each}" for each in findings)
    text = for_sudo(text, of_host_command=True)
    show({"address": address, "findings": plain(findings)}, text or "All checks have passed.")
    return USAGE if any(each.stops for each in findings) else int(bool(findings))


def _require_cryptography() -> None:
    if find_spec("cryptography") is None:  # without it, the checks that name all other problems cannot run
        require_extras(["tls", "etcd"])


def _request(
    address: str,
    peers: str | None,
    join: str | None,
    replace: str | None,
    adopt: str | None,
    nodes: int | Literal["auto"] | None,
    disks: tuple[str, ...],
    routers: int | None,
    shards: int | None,
    zone: str | None,
    read_leases: bool | None,
    gather_primaries: bool | None,
    dry_run: bool,
    timeout: float,
    skipped: tuple[str, ...],
) -> HostUpRequest:
    request = HostUpRequest(
        address=parse_host(address),
        peers=[] if peers is None else parse_peers(peers.split(",")),
        join_file=Path(expand_home(join or JOIN_FILE)) if join or peers else None,
        shards=shards,
        replaces=None if replace is None else parse_host(address if replace == _OWN_ADDRESS else replace),
        dry_run=dry_run,
        timeout_s=timeout,
        skipped_checks=skipped,
        zone=None if zone is None else check_zone(zone),
        read_leases=read_leases,
        gather_primaries=gather_primaries,
        adopts=None if adopt is None else parse_directory(adopt),
        capacity=Capacity(
            nodes=nodes,
            disks={disk: mount_point(disk) for disk in map(parse_directory, disks)},
            routers=routers,
            cores=os.cpu_count() or 1,
        ),
    )
    if request.peers and request.address not in request.peers:
        raise click.UsageError(f"--peers must include this machine, {request.address}.")
    if request.adopts and (shards or request.replaces):
        raise click.UsageError("An adopted cluster keeps its shards and its machine. Omit --shards and --replace.")
    if request.peers and request.replaces:
        raise click.UsageError("--peers creates a new cluster. Use --replace with --join.")
    return request


def _report_progress(line: str) -> None:
    echo(for_sudo(line, of_host_command=True), err=True)


def _summary(request: HostUpRequest, result: Result) -> list[str]:
    if result.problems:
        return ["Nothing was changed. Correct this first:", *(f"- {problem}" for problem in result.problems)]
    if request.dry_run:
        return ["All checks have passed. Nothing was changed.", *result.unused]
    zone = f" in zone {result.zone}" if result.zone else ""
    nodes = ", ".join(result.nodes)
    lines = [f"{result.address} {'is' if result.changes else 'was already'} set up{zone}, with {nodes}."]
    lines += result.unused
    file = request.join_file or Path(JOIN_FILE)
    if result.missing:
        lines.append(f"Still missing: {', '.join(result.missing)}. Copy {file} there, and run:")
        lines += [f"  shardkv host up {each} --join {shlex.quote(file.name)}" for each in result.missing]
        lines.append("If you have done that, start the machine, and let its firewall allow TCP ports 7379 to 7479.")
    if result.adoption_on:
        lines.append(f"Once all peers are set up, finish the adoption on {result.adoption_on}:")
        lines.append(f"  shardkv host up {result.adoption_on}")
    if result.ready:
        lines += [
            "The cluster is ready. To create a user, in a shell of root (`sudo -i`):",
            f"  . {ADMIN_FILE}",
            "  shardkv user add app && shardkv user grant app write",
            f"Clients connect to {result.routers}, with a copy of {ETC}/ca.pem.",
        ]
    if result.ready and result.old_access:
        lines.append(f"Your programs still work at {result.old_access}. Once they use the addresses above, run:")
        lines.append("  shardkv host close-old-access")
    if result.founders_changed:
        lines.append("Give clients this address. The other machines learn it.")
    if file.is_file():
        lines.append(f"{file} gives full access to the cluster. Keep one copy in a safe place, and delete the others.")
    return lines


def _machine(*, dry_run: bool = False) -> Machine:
    return Machine(_report_progress, dry_run=dry_run)


_force_option = click.option("--force", is_flag=True, help="Restart even if the cluster needs this machine to serve.")
_wait_option = click.option(
    "--timeout",
    default=600,
    type=SecondsType(click.FloatRange(1, 10**7)),
    help="Seconds to wait for the cluster, before and after.",
)


@host.command(short_help="Restart this machine's services without an outage.")
@_force_option
@_wait_option
@_skip_option
@needless_yes_option
@json_option()
def restart(force: bool, timeout: float, skipped: tuple[str, ...]) -> None:
    """Restart all services of this machine, as soon as the cluster survives the loss of one. Run it as root.

    It returns when that is true again, so that you can move on to the next machine. Do not run it on two at once.

    That includes the services of `host service`. If they serve a cluster of `cluster up`, it restarts that too, one
    process at a time, and replaces its launcher.

    \b
    Example:
      shardkv host restart
    \f
    # How long a node waits

    A stopping node hands its shards over to other replicas. That needs the metadata, for which it waits up to 45
    seconds: the units and the chart set `SHARDKV_NODE_HANDOVER_SECONDS`, whose default is 3. A machine that shuts down
    stops its nodes before its etcd. Nodes do not wait if all stop at once, or if the metadata has already been down for
    that long.
    """
    with system_errors():
        machine = _machine()
        if directories := _single_machine(overrides=force or bool(skipped)):
            single_machine.restart(machine, directories, timeout)
            text = f"The cluster {'has' if machine.failures else 'and its services have'} restarted."
            show({"address": "", "changes": machine.changes}, text)
            _check_services(machine.failures)
            return
        own = maintenance.own_record()
        maintenance.check_restart(machine, own, skipped)
        maintenance.restart(machine, own, timeout, force=force)
    show({"address": own.address, "changes": machine.changes}, f"{own.address} has restarted. The cluster is ready.")
    _check_services(machine.failures)


def _check_services(failures: list[str]) -> None:
    """Raise LaunchError if services of `host service` have failed."""
    if failures:
        raise LaunchError(" ".join(failures), hint="All other steps were completed.")


def _single_machine(*, overrides: bool) -> list[str]:
    """Return the clusters of `cluster up` that a restart concerns, after checking them. Raises ShardKVError."""
    if directories := single_machine.served_directories():
        if overrides:
            raise click.UsageError("--force and --skip-check apply only to a machine of `host up`.")
        single_machine.check_restart(directories)
    return directories


@host.command(short_help="Install another release on this machine, and restart it.")
@click.argument("source")
@_force_option
@_wait_option
@_skip_option
@yes_option
@json_option()
def upgrade(source: str, force: bool, yes: bool, timeout: float, skipped: tuple[str, ...]) -> None:
    """Install the release SOURCE with pip, and then do what `host restart` does. Run it on one machine at a time.

    SOURCE is a wheel, a folder or a git URL, with the extras that you use. Read docs/upgrading.md first.

    \b
    Example:
      shardkv host upgrade './shardkv[etcd,tls]'
    """
    # The new release writes its own units.
    command = [sys.executable, "-P", "-m", "shardkv", "host", "restart", f"--timeout={timeout}"]
    command += [flag for flag, is_set in (("--force", force), ("--yes", yes), ("--json", wants_json())) if is_set]
    command += [f"--skip-check={name}" for name in skipped]
    with system_errors():
        machine = _machine()
        if not _single_machine(overrides=force or bool(skipped)):
            own = maintenance.own_record()
            maintenance.check_restart(machine, own, skipped, installs=True)
            if not force:
                maintenance.wait_until_spare(machine, own, timeout)
        maintenance.install_release(machine, source)
        os.execv(sys.executable, command)


@host.command(short_help="Move all data off a machine, and remove it.")
@click.argument("address", required=False)
@click.option("--dry-run", is_flag=True, help="Only list the changes.")
@json_option()
@with_wait_limit
def remove(address: str | None, dry_run: bool) -> None:
    """Move all copies off this machine, remove it from the cluster, and uninstall its services. Run it as root.

    To remove a machine that is lost, pass its ADDRESS on any other one. A peer can only be replaced. If you press
    Ctrl-C, the copying continues; repeat the command to finish.

    \b
    Examples:
      shardkv host remove
      shardkv host remove 10.0.0.4
    """
    with system_errors():
        machine, own = _machine(dry_run=dry_run), maintenance.own_record()
        address = own.address if address is None else parse_host(address)
        maintenance.remove(machine, own, address)
    text = "Nothing was changed." if dry_run else f"{address} is removed. The directories of its nodes can be deleted."
    show({"address": address, "changes": machine.changes}, text)


@host.command(short_help="Delete what `host up` has created on this machine.")
@click.option("--delete-last-copy", is_flag=True, help="Also delete data that no other machine is known to have.")
@click.option("--dry-run", is_flag=True, help="Only list the changes.")
@json_option()
def uninstall(delete_last_copy: bool, dry_run: bool) -> None:
    """Delete the services, credentials and data that `host up` has created on this machine. Run it as root.

    It refuses unless other running machines have all of its data. It keeps your own files, such as the key of backups,
    and lists them. To leave a cluster that continues, use `host remove` instead.

    An unfinished adoption goes back to `cluster up`, unless its metadata has moved to etcd. If the last command of the
    adoption had begun, that stops the cluster.

    It also removes the services of `host service`. On the single machine of `cluster up`, it removes only those.

    \b
    Example:
      shardkv host uninstall --dry-run
    """
    with system_errors():
        result = uninstalling.uninstall(_machine(dry_run=dry_run), delete_last_copy=delete_last_copy)
    lines = [f"{result.address} is uninstalled.", *(f"Kept {path}" for path in result.kept), *result.next_steps]
    if not (result.address or result.services):
        lines = ["`host up` has not set up this machine. Nothing was changed."]
    elif dry_run:
        lines = ["Nothing was changed."]
    elif not result.address:
        lines = [f"These services are removed: {', '.join(result.services)}. The cluster and the backups stay."]
    show(plain(result), "\n".join(lines))


@host.command("close-old-access", short_help="Finish an adoption: require TLS and a login everywhere.")
@click.option("--dry-run", is_flag=True, help="Only name the programs that have used it, and list the changes.")
@json_option()
def close_old_access(dry_run: bool) -> None:
    """Close the address and the sockets that this machine has kept since `host up --adopt`. Run it as root.

    First give all programs and backup jobs the addresses of the machines, the CA and a login. This restarts the
    machine's routers, and cannot be undone. It warns of programs that still use the old access, but does not stop.

    \b
    Example:
      shardkv host close-old-access --dry-run
      shardkv host close-old-access
    """
    with system_errors():
        machine, own = _machine(dry_run=dry_run), maintenance.own_record(may_be_closing=True)
        uses = adoption.report_old_access(machine, own).uses
        adoption.close_old_access(machine, own)
    text = f"The old access is closed. No service uses {own.old.directory}." if own.old else "There is no old access."
    if dry_run and own.old:
        text = "Nothing was changed."
    show({"address": own.address, "changes": machine.changes, "uses": plain(uses)}, text)


@host.command("kubernetes-secret", short_help="Print a Secret with new credentials for the Helm chart.")
@click.argument("release")
@click.option("--namespace", default="default", help="Namespace of the release.")
@click.option("--name", "names", multiple=True, metavar="HOST", help="Another address that clients use; repeatable.")
@json_option("Has no effect: the output is always JSON.")
def kubernetes_secret(release: str, namespace: str, names: tuple[str, ...]) -> None:
    """Print a Kubernetes Secret with a new cluster secret and certificates for the Helm release RELEASE.

    \b
    Example:
      shardkv host kubernetes-secret kv | kubectl create -f -
    """
    for name in (release, namespace):
        if not is_host_name(name) or "." in name:
            raise click.UsageError(f"{name!r} is not a valid name. Use lower-case letters, digits and hyphens.")
    echo(as_json(credentials.kubernetes_secret(release, namespace, list(map(parse_host, names)))), json=True)
