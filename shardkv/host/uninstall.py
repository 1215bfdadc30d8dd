"""`host uninstall`: deletes what `host up` has created, by name, and nothing that lies beside it.

Invariants: data is deleted only if other machines are proven to have it after this one has stopped, or if the operator
says so. The files of an adopted cluster are never deleted. The record goes last, so the command can be repeated.
"""

import os
import shlex
import ssl
import time
from contextlib import suppress
from pathlib import Path

import msgspec

from shardkv.base.git_ignore import holds_only
from shardkv.errors import InvalidArgument
from shardkv.host import files, layout, services
from shardkv.host.adoption import delete_node
from shardkv.host.adoption_rollback import roll_back_adoption
from shardkv.host.credentials import PRIVATE, PUBLIC
from shardkv.host.disks import is_mounted
from shardkv.host.last_copies import clusters_of_nodes, why_needed
from shardkv.host.layout import HostRecord, OldCluster
from shardkv.host.machine import Machine, installation_lock
from shardkv.host.optional import changes
from shardkv.host.optional.record import read_services
from shardkv.host.path_conflicts import needed_by

SETTLE_S = 30.0
"""How long the others may take to confirm their copies once this machine has stopped."""


class Uninstalled(msgspec.Struct):
    address: str = ""
    """Empty if the machine was not set up."""
    changes: list[str] = []
    kept: list[str] = []
    """What remains in the directories of `host up`, and other units of shardkv."""
    next_steps: list[str] = []
    services: list[str] = []
    """The services of `host service` that were removed."""


def uninstall(machine: Machine, *, delete_last_copy: bool) -> Uninstalled:
    """Raises ShardKVError, OSError."""
    if not (os.path.exists(layout.HOST_FILE) or read_services()):
        return Uninstalled()
    if os.geteuid() != 0:
        raise InvalidArgument("Only root can change services.", hint="Run the command with sudo.")
    with installation_lock(shared=False):
        host = layout.read_host()
        if host is None:
            removed = changes.remove_with_cluster(machine, None)
            return Uninstalled(changes=machine.changes, services=removed)
        next_steps = []
        if host.old is not None and host.is_adopting:
            obstacle = roll_back_adoption(machine, host, host.old)
            if not obstacle:
                next_steps.append(_how_to_continue(host.old))
            elif not delete_last_copy:
                raise InvalidArgument(
                    f"Nothing was changed: the cluster cannot go back to `cluster up`. {obstacle}",
                    hint=f"Finish the adoption with `shardkv host up {host.address}`. `shardkv host check` names "
                    "obstacles. To give up the cluster and its data instead, pass --delete-last-copy.",
                )
        if not delete_last_copy:
            _stop_if_spare(machine, host)
        next_steps.append(_what_remains(host))
        if removed := changes.remove_with_cluster(machine, host):
            next_steps.append(changes.moving_advice(removed))
        services.uninstall(machine, host.ports)
        _delete_files(machine, host)
    return Uninstalled(host.address, machine.changes, [] if machine.dry_run else _kept(host), next_steps, removed)


def _stop_if_spare(machine: Machine, host: HostRecord) -> None:
    """Stop the services, unless the machine has a last copy. Raises InvalidArgument."""
    reason = why_needed(host)
    if not reason:
        running = [service for service in host.ports if services.is_active(service)]
        services.stop(machine, host.node_services)  # they need the metadata to hand over their shards
        services.stop(machine, host.ports)
        # If this command runs on all machines at once, each has just counted on the others.
        end, on_wait = time.monotonic() + SETTLE_S, services.progress(machine.report)
        while (reason := why_needed(host)) and time.monotonic() < end:
            on_wait(reason)
            time.sleep(1)
        if not reason:
            return
        services.restart(machine, running, verb="start")
    move = "give every keyspace three replicas" if host.member else "run `shardkv host remove`"
    raise InvalidArgument(
        f"Nothing was deleted: this machine may have the last copy of some data. {reason}",
        hint=f"Start all machines, and {move}. To delete the data anyway, pass --delete-last-copy.",
    )


def _delete_files(machine: Machine, host: HostRecord) -> None:
    needed = needed_by(host.old) if host.old is not None and host.is_adopting else []

    def is_ours(path: Path) -> bool:
        return path.exists() and not any(each.is_relative_to(path.resolve()) for each in needed)

    places = [place for place in host.places if not place.disk or is_mounted(host, place.disk)]
    for place in places:
        if is_ours(Path(place.directory)) and machine.will(f"delete the node in {place.directory}"):
            delete_node(Path(place.directory))
    etcd = Path(layout.ETCD_DATA)
    members = [etcd, *etcd.parent.glob(f"{etcd.name}.replaced-*")] if host.member else []
    for directory in filter(is_ours, members):
        # An empty directory would let the member start again, without its votes.
        is_plain = not (directory.is_mount() or directory.is_symlink()) and holds_only(directory, ["member"])
        machine.run("rm", "-rf", str(directory if is_plain else directory / "member"))
    written = [Path(layout.ETC, name) for name in (*PRIVATE, *PUBLIC)]
    written += map(Path, (layout.CONFIG_FILE, layout.ADMIN_FILE, layout.PEERS_FILE, files.NAME_FILE, files.ETCD_FILE))
    written.append(Path(layout.unfilled_file()))
    edited = _operators_files(host)
    for path in filter(is_ours, edited):  # under its name, it would be in the way of the next `host up`
        machine.run("mv", "--backup=numbered", str(path), f"{path}.removed")
    machine.run("rm", "-f", *(str(path) for path in written if is_ours(path) and path not in edited), layout.HOST_FILE)
    # On the root file system, DIR/shardkv is the operator's.
    on_disks = [Path(place.directory).parent for place in places if place.disk and host.disks[place.disk] != "/"]
    for directory in [] if machine.dry_run else [*on_disks, Path(layout.DATA), Path(layout.ETC)]:
        with suppress(OSError):  # it is a mount point, or has other files
            directory.rmdir()


def _operators_files(host: HostRecord) -> list[Path]:
    """Return a configuration that was edited, and the files from another CA."""
    config, edited = Path(layout.CONFIG_FILE), []
    if config.exists() and config.read_text(errors="replace") != files.configuration(host):
        edited.append(config)
    for prefix, issuer in (("", b"shardkv CA "), ("etcd-", b"shardkv etcd CA ")):
        ca, key, certificate = (Path(layout.ETC, f"{prefix}{part}.pem") for part in ("ca", "key", "cert"))
        with suppress(OSError, ValueError):
            if issuer in ssl.PEM_cert_to_DER_cert(certificate.read_text()):
                continue
        edited += [ca, key, certificate]
    return edited


def _kept(host: HostRecord) -> list[str]:
    directories = {Path(layout.ETC), Path(layout.DATA), *(Path(place.directory).parent for place in host.places)}
    units = Path(layout.unit_file("*")).parent.glob("shardkv-*")
    unmounted = [place.directory for place in host.places if place.disk and not is_mounted(host, place.disk)]
    return sorted({*unmounted, *map(str, units), *(str(path) for each in directories for path in each.glob("*"))})


def _how_to_continue(old: OldCluster) -> str:
    if old.stage == "prepared":
        return f"The cluster in {old.directory} is untouched."
    if old.launcher_unit:
        return f"{old.launcher_unit} starts the cluster in {old.directory} again."
    command = f"shardkv cluster up --existing --data-dir {shlex.quote(old.directory)}"
    return f"The old cluster is stopped. As its own user, run `{command}` with its former options."


def _what_remains(host: HostRecord) -> str:
    start_over = "To start over, uninstall the other machines too, and delete cluster.join."
    if not clusters_of_nodes(host):
        return start_over
    command = "host up NEW --join cluster.join --replace" if host.member else "host remove"
    return f"If the cluster still lists this machine, run `shardkv {command} {host.address}` on another. {start_over}"
