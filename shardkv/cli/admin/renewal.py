"""`host secret`, `host renew-certificates` and `cluster renew-certificate`."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import click

from shardkv.base.paths import expand_home
from shardkv.base.this_machine import for_sudo
from shardkv.cli.main import NOT_FOUND
from shardkv.cli.options import expected_router_option, json_option, show
from shardkv.cli.terminal import echo
lazy from shardkv.cli.admin.local_cluster import check_cluster_id, check_selection
lazy from shardkv.client.core.arguments import DATA_DIR
lazy from shardkv.host import renewal
lazy from shardkv.host.layout import HostRecord
lazy from shardkv.host.machine import Machine, system_errors
lazy from shardkv.host.maintenance import own_record
lazy from shardkv.host.renewal import add_secret, drop_old_secret, new_secret
lazy from shardkv.launcher import secure

_join_option = click.option("--join", required=True, type=expand_home, metavar="FILE", help="The cluster's join file.")


def _on_this_machine(step: Callable[[Machine, HostRecord], list[str]]) -> tuple[list[str], list[str]]:
    """Run a step. Returns its changes, and its result."""
    with system_errors():
        machine = Machine(partial(echo, err=True), dry_run=False)
        return machine.changes, step(machine, own_record(may_be_rebuilding=True))  # these start no service


@click.group(short_help="Change the cluster's secret while it serves.")
def secret() -> None:
    """Change the cluster's secret and the join file, without a restart. Run the commands as root.

    \b
    Example:
      shardkv host secret new --join cluster.join    # on one machine
      shardkv host secret add --join cluster.join    # on each other, with that file
      shardkv host secret drop-old                   # then on every machine
    """


@secret.command()
@_join_option
@json_option()
def new(join: str) -> None:
    """Create a new secret, and write it to this machine and the join file. The old one stays valid.

    \b
    Example:
      shardkv host secret new --join cluster.join
    """
    _show_lacking(*_on_this_machine(partial(new_secret, join_file=Path(join))))


@secret.command()
@_join_option
@json_option()
def add(join: str) -> None:
    """Add the new secret of the join file to this machine. The old one stays valid.

    \b
    Example:
      shardkv host secret add --join cluster.join
    """
    _show_lacking(*_on_this_machine(partial(add_secret, join_file=Path(join))))


def _show_lacking(changes: list[str], lacking: list[str]) -> None:
    text = "All processes have the secret of the join file. On every machine, run `shardkv host secret drop-old`."
    if lacking:
        text = (
            f"The new secret has not reached {', '.join(lacking)}. Copy the join file to their machines, and run "
            "`shardkv host secret add --join cluster.join`."
        )
    show({"changes": changes, "remaining": lacking}, for_sudo(text, of_host_command=True))


@secret.command("drop-old")
@click.option("--force", is_flag=True, help="Skip processes that do not answer. They need `add` when they return.")
@json_option()
def drop_old(force: bool) -> None:
    """Remove the old secret from this machine, once all processes have the new one.

    \b
    Example:
      shardkv host secret drop-old
    """
    changes, remaining = _on_this_machine(partial(drop_old_secret, force=force))
    text = "All processes accept only the newest secret. Replace your copies of the join file."
    if remaining:
        text = f"The old secret may still open {', '.join(remaining)}. Run this command on their machines."
    show({"changes": changes, "remaining": remaining}, text)


@click.command("renew-certificates", short_help="Renew this machine's certificates, also after they have expired.")
@_join_option
@json_option()
def renew_certificates(join: str) -> int:
    """Issue this machine's certificates for clients and for etcd again, for ten years. Run it as root on each machine.

    That needs no restart, and clients keep their ca.pem. Exits with 1 if a certificate is your own, so that you must
    renew it.

    \b
    Example:
      shardkv host renew-certificates --join cluster.join
    """
    changes, foreign = _on_this_machine(partial(renewal.renew_certificates, join_file=Path(join)))
    lines = [f"Renewed the certificates from the CAs of {join}."] if changes else []
    lines += [f"Not renewed: {path} is not from a CA of {join}. Replace it and its key yourself." for path in foreign]
    show({"changes": changes, "not_renewed": foreign}, "\n".join(lines))
    return NOT_FOUND if foreign else 0


@click.command("renew-certificate", short_help="Renew the certificate of `cluster up --secure`.")
@click.option("--data-dir", type=expand_home, metavar="DIR", help="Its data directory.  [default: shardkv-data]")
@expected_router_option
@json_option()
def renew_certificate(data_dir: str | None) -> None:
    """Issue the certificate of `cluster up --secure` again, for ten years, also after it has expired.

    That needs no restart, and clients keep their ca.pem.

    \b
    Example:
      shardkv cluster renew-certificate
    """
    check_selection(data_dir)
    check_cluster_id(data_dir or DATA_DIR)
    path = secure.renew_certificate(Path(data_dir or DATA_DIR))
    show({"certificate": str(path)}, f"Renewed {path}.")
