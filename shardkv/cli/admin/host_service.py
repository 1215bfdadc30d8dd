"""`shardkv host service`."""

import shlex
from typing import IO, Any

import click

from shardkv.base.this_machine import for_sudo
from shardkv.base.units import counted, table
from shardkv.cli.options import SECONDS, json_option, show
from shardkv.cli.terminal import echo
from shardkv.host.optional.record import SETTINGS, ServiceRecord, read_service, read_services
lazy from shardkv.cli.admin.backup_options import parse_share
lazy from shardkv.host.layout import read_host, url_of
lazy from shardkv.host.machine import Machine, installation_lock, system_errors
lazy from shardkv.host.old_cluster import launcher_unit
lazy from shardkv.host.optional import changes, units
lazy from shardkv.host.optional.changes import set_up
lazy from shardkv.host.optional.checks import state_of
lazy from shardkv.host.optional.request import ServiceRequest
lazy from shardkv.host.optional.variables import parse_variables
lazy from shardkv.launcher.state import ClusterPaths

ENV_FILE_CHARS_MAX = 1 << 20


def _verify(ctx: click.Context, option: click.Parameter, text: str | None) -> str | None:
    if text is None or text in ("all", "quick"):
        return text
    if not text.startswith("daily/"):
        raise click.BadParameter("Pass all, quick, or a share such as daily/28.")
    parse_share(text)
    return text


@click.command(short_help="Set up backups, `follow`, a standby or monitoring under systemd.")
@click.argument("name", required=False, metavar="[NAME]", type=click.Choice(list(SETTINGS)))
@click.argument("location", required=False, type=click.Path(readable=False))
@click.option("--key-file", type=click.Path(readable=False), metavar="FILE", help="The key of an encrypted LOCATION.")
@click.option(
    "--env-file",
    type=click.File(errors="replace"),
    metavar="FILE",
    help="The variables for S3, as lines NAME=VALUE; - is standard input.",
)
@click.option("--schedule", metavar="TIME", help="backup: when it runs, in systemd's notation.  [default: 03:00]")
@click.option("--keep", type=click.IntRange(1), metavar="N", help="backup: how many to keep.  [default: 14]")
@click.option("--verify", metavar="all|quick|daily/N", callback=_verify, help="backup: what it reads.  [default: all]")
@click.option("--every", "every_s", type=SECONDS, metavar="TIME", help="follow: time between moments.  [default: 10s]")
@click.option("--rotate-ends/--no-rotate-ends", default=None, help="follow: for a bucket with versions.")
@click.option("--port", type=click.IntRange(1024, 65535), help="monitoring: its port.  [default: 7481]")
@click.option("--data-dir", metavar="DIR", help="The cluster, on the single machine of `cluster up`.")
@click.option("--remove", is_flag=True, help="Stop and remove the service. Backups and their key stay.")
@click.option("--dry-run", is_flag=True, help="Only check the settings, and list the changes.")
@json_option()
def service(
    name: str | None, env_file: IO[str] | None, data_dir: str | None, remove: bool, dry_run: bool, **options: Any
) -> None:
    """Set up, change or remove the systemd service NAME: backup, follow, standby or monitoring. Run it as root.

    It first tries the cluster and LOCATION, as the user of the service. To change a service, repeat the command with
    only what changes. Without NAME, it lists the services.

    \b
    Examples:
      shardkv host service backup /mnt/backups --keep 7
      shardkv host service follow s3://west/from-east --every 1s --env-file s3.env
      shardkv host service monitoring
      shardkv host service follow --remove
    \f
    # What the services run

    - `backup`: `backup create`, `verify --repair` and `prune`, from a timer.
    - `follow`: `backup follow --wait-for-lock`.
    - `standby`: `standby run`.
    - `monitoring`: `shardkv web`; on a machine of `host up` with HTTPS at its address, and otherwise on 127.0.0.1.

    Their units are `shardkv-NAME`. To add to one, use `systemctl edit`; to pause one, `systemctl disable --now`. A unit
    of that name that you have written yourself is never changed, started or stopped.

    On the machine of `cluster up`, they run as the owner of the cluster. By default, that is the one of the other
    services, or in `./shardkv-data`, or in `/var/lib/shardkv/shardkv-data`. After `host up --adopt`, repeat the command
    for each service, which moves it to the user `shardkv`.

    # Its cluster and its location

    A service records the ids of both, and writes nothing if either is another one, as when a share is not mounted. The
    id of a location is in its file `shardkv-location`, which `backup` and `follow` create, and `standby` only reads. To
    accept another cluster, repeat the command. To accept another location at the same path, remove the service first.

    # Keys and variables

    The variables are copied to `/etc/shardkv/services/NAME.env`, which only root can read. The key file stays where it
    is. For a new LOCATION, both default to those of another service with that location, then to those that the service
    has, and then to your own environment.
    """
    settings = {key: value for key, value in options.items() if value is not None}
    _check_options(name, remove=remove)
    machine = Machine(lambda line: echo(for_sudo(line, of_host_command=True), err=True), dry_run=dry_run)
    with system_errors():
        if name is None:
            _list()
            return
        variables = None if env_file is None else parse_variables(env_file.read(ENV_FILE_CHARS_MAX), "--env-file")
        with installation_lock(shared=True):
            if remove:
                _remove(machine, name)
            else:
                _set_up(machine, ServiceRequest(name, settings, data_dir, variables))


def _check_options(name: str | None, *, remove: bool) -> None:
    """Refuse the arguments that would have no effect."""
    allowed = {"name", "remove", "dry_run"} if name else set()
    if name and not remove:
        allowed |= {"data_dir", *SETTINGS[name], *(["env_file"] if "location" in SETTINGS[name] else [])}
    ctx = click.get_current_context()
    for parameter in ctx.command.params:
        value = ctx.params.get(parameter.name or "")
        is_absent = value is None or (value is False and parameter.name != "rotate_ends")
        if is_absent or parameter.name in allowed:
            continue
        given = parameter.opts[0] if isinstance(parameter, click.Option) else "LOCATION"
        if name is None:
            raise click.UsageError(f"{given} needs the NAME of a service: {', '.join(SETTINGS)}.")
        raise click.UsageError(f"{given} does not apply to {'--remove' if remove else f'the service {name}'}.")


def _described(service: ServiceRecord) -> dict[str, Any]:
    settings = {key: getattr(service, key) for key in SETTINGS[service.name]}
    ids = {"cluster_id": service.cluster_id, "location_id": service.location_id} if service.location else {}
    return {"name": service.name, "user": service.user_name, "data_dir": service.data_dir, **settings, **ids}


def _work_of(service: ServiceRecord) -> str:
    """Describe what a service does, as the predicate of a sentence."""
    if service.name == "monitoring":
        host = None if service.data_dir else read_host()
        return f"serves {url_of(host.address, service.port) if host else f'http://127.0.0.1:{service.port}'}"
    location = f"{service.location} ({'encrypted' if service.key_file else 'not encrypted'})"
    if service.name == "backup":
        kept = counted(service.keep, "backup")
        return f"keeps {kept} in {location}, on the schedule {service.schedule}, and verifies {service.verify}"
    if service.name == "follow":
        return f"stores the changes in {location} every {service.every_s:g} s"
    return f"applies the changes in {location}"


def _list() -> None:
    found = [(each, state_of(each)) for each in read_services()]
    rows = [(each.name, state, each.user_name, each.cluster_id[:8] or "-", _work_of(each)) for each, state in found]
    text = (
        table(("service", "state", "user", "cluster", "work"), rows)
        if rows
        else "`host service` has set up no service here."
    )
    show({"services": [_described(each) | {"state": state} for each, state in found]}, text)


def _set_up(machine: Machine, request: ServiceRequest) -> None:
    before = read_service(request.name)
    after = set_up(machine, request)
    lines = [f"The service {after.name} {_work_of(after)}."]
    if after.location:
        lines.append(
            f"It is for {after.cluster}" + f", and location {after.location_id}" * bool(after.location_id) + "."
        )
    if after.data_dir and not launcher_unit(ClusterPaths(after.data_dir)):
        lines.append(
            "Warning: no unit starts this cluster at boot, so after a reboot the service finds none. Enable "
            "shardkv-cluster.service, as docs/manual-setup.md describes."
        )
    if before is None or before.location != after.location:
        lines += _next_steps(before, after)
    if machine.dry_run:
        lines = ["All checks have passed. Nothing was changed."]
    show({"service": _described(after), "changes": machine.changes}, for_sudo("\n".join(lines), of_host_command=True))


def _next_steps(before: ServiceRecord | None, after: ServiceRecord) -> list[str]:
    if after.name == "backup":
        return ["To take a backup now, run `systemctl start shardkv-backup`."]
    if after.name == "standby":
        return [f"It waits until this cluster is a standby: `shardkv standby create {_arguments_for(after)}`."]
    return [_unfollow_advice(before)] if before is not None and before.name == "follow" else []


def _remove(machine: Machine, name: str) -> None:
    changes.check_system()
    before = read_service(name)
    changes.remove(machine, [name])
    lines = [f"The service {name} is removed."]
    if machine.dry_run:
        lines = ["Nothing was changed."]
    elif not machine.changes:
        lines = [f"`host service` has not set up {name}. Nothing was changed."]
    elif before is not None and name == "follow":
        lines.append(_unfollow_advice(before))
    kept = [path] if (path := units.operators_unit(name)) else []
    lines += [f"Kept {path}" for path in kept]
    show({"name": name, "changes": machine.changes, "kept": kept}, for_sudo("\n".join(lines), of_host_command=True))


def _unfollow_advice(ended: ServiceRecord) -> str:
    return f"Unless another `follow` continues there, run `shardkv backup unfollow {_arguments_for(ended)}`."


def _arguments_for(service: ServiceRecord) -> str:
    key = ["--key-file", service.key_file] if service.key_file else []
    return shlex.join([service.location, *key, *(["--data-dir", service.data_dir] if service.data_dir else [])])
