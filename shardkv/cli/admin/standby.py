"""`shardkv standby`."""

import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial, reduce
from typing import Any

import click

from shardkv.base.system import share_heaps_among_threads
from shardkv.cli.admin.backup_options import (
    check_identity,
    identity_options,
    key_option,
    location_argument,
    rate_option,
    with_time_limit,
)
from shardkv.cli.admin.backup_progress import BackupProgress
from shardkv.cli.admin_options import plain, require_whole_cluster, selected_address, with_admin
from shardkv.cli.ending_signals import unwinding_on_signals
from shardkv.cli.main import NOT_FOUND
from shardkv.cli.options import confirm, json_option, quiet_option, show, yes_option
from shardkv.cli.terminal import escaped
from shardkv.errors import InvalidArgument, UnavailableError
lazy from shardkv.admin import Admin, Promotion, SiteChange
lazy from shardkv.backup.results import Progress
lazy from shardkv.backup.times import format_time
lazy from shardkv.client.core.cluster_bond import ClusterBond
lazy from shardkv.client.core.connection_settings import to_target
lazy from shardkv.standby.promotion import repeated_promotion

Command = Callable[..., Any]
PATH = click.Path(readable=False)
last_location_argument = click.argument("location", type=PATH, required=False)


class StandbyProgress(BackupProgress):
    VERB = "applied"

    def __call__(self, progress: Progress) -> None:
        if progress.notice and not self._is_behind:  # print the next moment, or a log would end with "Copying"
            self._is_behind = None
        super().__call__(progress)


@contextmanager
def _running(*, quiet: bool = False) -> Iterator[StandbyProgress]:
    with unwinding_on_signals(), StandbyProgress(quiet=quiet, has_bar=True) as progress:
        yield progress


@click.group()
def standby() -> None:
    """Keep a read-only copy of another cluster, and let it take over. LOCATION is where that cluster, the source, runs
    `backup follow`.

    Run these commands on the standby, unless one says otherwise, as its owner or with the right `admin`.
    docs/standby.md is the guide.

    \b
    Example:
      shardkv standby create s3://west/from-east
      shardkv standby run s3://west/from-east
    """
    share_heaps_among_threads()


@standby.command(short_help="Make an empty cluster a standby.")
@location_argument
@key_option
@click.option("--replace", is_flag=True, help="Delete all data of this cluster first.")
@click.option("--accept-no-writable-site", is_flag=True, help="With --replace: even if no site is seen to take writes.")
@click.option("--source", "source_id", metavar="ID", help="The source, if LOCATION has several clusters.")
@yes_option
@json_option()
@with_admin
def create(admin: Admin, /, location: str, replace: bool, yes: bool, key_file: str | None, **options: Any) -> None:
    """Make an empty cluster a read-only standby. `run` then fills it.

    \b
    Example:
      shardkv standby create s3://west/from-east
    """
    if replace:
        require_whole_cluster("deletes all keyspaces")
        status = admin.status()
        is_serving = status.site is None or (status.site.role == "writable" and not status.site.is_rehearsal)
        which = f"cluster {status.cluster_id} at {selected_address()}{', which takes writes' * is_serving}"
        confirm(f"This deletes all keyspaces of {which}.", yes=yes)
    with _running() as progress:
        source = admin.create_standby(location, replace=replace, key_file=key_file, on_progress=progress, **options)
    command = shlex.join(["shardkv", "standby", "run", location, *(["--key-file", key_file] if key_file else [])])
    show({"source": source}, escaped(f"This cluster is now a standby of cluster {source}. Keep `{command}` running."))


@standby.command(short_help="Undo create, before the first copy is complete.")
@json_option()
@with_admin
def cancel(admin: Admin, /) -> None:
    """Make a standby whose first copy is not complete an ordinary cluster again, as after `create` with a wrong
    location. It keeps the keyspaces that it has copied completely, and its source notices nothing.

    \b
    Example:
      shardkv standby cancel
    """
    result = admin.cancel_standby()
    state = "is no standby any more, and takes" if result.is_changed else "already takes"
    _show(result, f"Cluster {result.cluster_id} {state} writes.")


@standby.command(short_help="Keep applying the changes of the source.")
@location_argument
@key_option
@identity_options
@rate_option
@quiet_option
@json_option("Print a JSON object for each applied moment.", is_stream=True)
@with_admin
def run(admin: Admin, /, location: str, quiet: bool, **options: Any) -> None:
    """Copy the keyspaces of the source, and apply its changes until it is stopped. --rate limits only the copies.

    It waits while another `run` is working. While the cluster is no standby, it watches the other site, and stops this
    one if that was promoted. So keep it running, on several machines of both sites.

    \b
    Example:
      shardkv standby run s3://west/from-east
    """
    check_identity(admin, location, options.pop("cluster_id"), options.pop("location_id"))
    with _running(quiet=quiet) as progress:
        admin.run_standby(location, on_progress=progress, **options)


@standby.command(short_help="Take writes, after the source was lost.")
@last_location_argument
@key_option
@click.option("--rehearsal", is_flag=True, help="Leave the source alone, and take none of its clients.")
@click.option("--without-location", is_flag=True, help="LOCATION is lost: use only the data that the standby has.")
@click.option(
    "--accept-two-writable-sites", is_flag=True, help="On a source whose standby was promoted: take writes again."
)
@click.option("--accept-rehearsal-writes", is_flag=True, help="Make a rehearsal real, with the writes of its test.")
@json_option()
@with_time_limit
@with_admin
def promote(admin: Admin, /, location: str | None, **options: Any) -> None:
    """Apply the last stored moment, tell the source to become read-only, and take writes. LOCATION is by default the
    one that `run` has read. If the source still works, use `switch`, which loses no write.

    If the source or a node was not told, or stored changes are missing, it names them and exits with 3. The cluster
    takes writes nevertheless.

    \b
    Example:
      shardkv standby promote
      shardkv standby promote --rehearsal
    """
    with _running() as progress:
        try:
            result = admin.promote_standby(location, on_progress=progress, **options)
        except InvalidArgument as error:
            kind = {"is_rehearsal": options["rehearsal"], "is_reopening": options["accept_two_writable_sites"]}
            if not error.detail.get("takes_writes") or not (earlier := repeated_promotion(admin._site(None), **kind)):
                raise
            _show(earlier, f"Cluster {earlier.cluster_id} already takes writes.")
            return
    text = f"Cluster {result.cluster_id} now takes writes."
    if result.taken_ms:
        text += f" It has the data of its source up to {format_time(result.taken_ms)}."
    if result.source_is_told:
        text += "\nThe source becomes read-only once its `backup follow` reads the location, and no earlier."
    if options["rehearsal"]:
        text += "\nThis is a rehearsal, and the source continues. To end it, run `shardkv standby create LOCATION "
        text += "--replace` on this cluster, with the location of the source."
    _show(result, text)


def _switch_options(*, needs_source: bool) -> Callable[[Command], Command]:
    file = partial(click.option, type=PATH, metavar="FILE")
    options = [
        last_location_argument,
        click.option(
            "--from", "source", required=needs_source, metavar="ADDRESS", help="A router of the source, or its URL."
        ),
        file("--from-secret-file", help="The secret of the source, if it is another one."),
        file("--from-ca-file", help="The CA of the source, if it is another one."),
        file("--back", metavar="LOCATION", help="Where this cluster runs `backup follow`, if in several."),
        key_option,
        file("--back-key-file", help="The key of that location, if it is another one."),
    ]
    return lambda command: reduce(lambda inner, option: option(inner), reversed(options), command)


def _source_admin(admin: Admin, source: str, secret_file: str | None, ca_file: str | None) -> Admin:
    # SHARDKV_CLUSTER_ID names this cluster. The command itself checks that the other one is its source.
    target = to_target(source, ca_file=ca_file).with_identity(bond=ClusterBond(stays=True))
    return Admin(target, secret_file=secret_file, timeout=admin._timeout_s)


@standby.command(short_help="Exchange the roles of standby and source.")
@_switch_options(needs_source=True)
@json_option()
@with_admin
def switch(
    admin: Admin, /, source: str, from_secret_file: str | None, from_ca_file: str | None, **options: Any
) -> None:
    """Let this standby take the writes, and make its source a standby. No write is lost, and nothing is copied.

    Both clusters need a running `backup follow`. If it is interrupted, run it again. If writes would be refused for
    longer than --timeout, it is cancelled.

    \b
    Example:
      shardkv standby switch --from east:7400
    """
    with _source_admin(admin, source, from_secret_file, from_ca_file) as other, _running() as progress:
        result = admin.switch_standby(other, on_progress=progress, **options)
    text = f"Cluster {result.cluster_id} now takes writes, and cluster {result.source} is its standby."
    if result.pause_ms:
        text += f" Writes were refused for {result.pause_ms / 1000:.1f} s."
    _show(result, f"{text}\nCheck that `standby run` runs there.")


@standby.command(short_help="Try what a promotion and a switch need.")
@_switch_options(needs_source=False)
@json_option()
@with_admin
def check(
    admin: Admin, /, source: str | None, from_secret_file: str | None, from_ca_file: str | None, **options: Any
) -> int:
    """Try the keys, both locations, the clocks, the nodes and their room. It changes nothing, and exits with 1 if it
    finds a problem. Pass the options of `switch` to try the source too.

    \b
    Example:
      shardkv standby check
      shardkv standby check --from east:7400
    """
    if source is None and (from_secret_file or from_ca_file):
        raise click.UsageError("--from-secret-file and --from-ca-file need --from.")
    other = nullcontext() if source is None else _source_admin(admin, source, from_secret_file, from_ca_file)
    with other as source_admin, _running() as progress:
        result = admin.check_standby(source_admin, on_progress=progress, **options)
    lines = [f"Problem ({each.subject}): {each.problem} {each.remedy}" for each in result.problems]
    lines += [f"Warning: {warning}" for warning in result.warnings]
    lines += [f"Passed: {', '.join(result.passed)}."] if result.passed else []
    if result.unchecked:
        lines.append(f"Not checked: {', '.join(result.unchecked)}." + " For that, pass --from." * bool(result.passed))
    show(plain(result), "\n".join(map(escaped, lines)))
    return NOT_FOUND if result.problems else 0


@standby.command("stop-writes", short_help="Make this cluster read-only.")
@json_option()
@with_admin
def stop_writes(admin: Admin, /) -> None:
    """Make any cluster read-only, such as one of two sites that both take writes. It deletes nothing, and
    `resume-writes` undoes it.

    \b
    Example:
      shardkv standby stop-writes
    """
    result = admin.stop_writes()
    state = (
        "is now read-only. To undo that, run `shardkv standby resume-writes`" if result.is_changed else "was read-only"
    )
    _show(result, f"Cluster {result.cluster_id} {state}.")


@standby.command("resume-writes", short_help="Undo stop-writes.")
@json_option()
@with_admin
def resume_writes(admin: Admin, /) -> None:
    """Let a cluster take writes again after `stop-writes`.

    \b
    Example:
      shardkv standby resume-writes
    """
    result = admin.resume_writes()
    _show(result, f"Cluster {result.cluster_id} {'now' if result.is_changed else 'already'} takes writes.")


@standby.command(short_help="End the warnings about other sites.")
@json_option()
@with_admin
def dismiss(admin: Admin, /) -> None:
    """End the current warnings of the status about other writable sites, and about a source that was not notified.
    On a standby, the promotions that it knows of then no longer stop it after a switch.

    \b
    Example:
      shardkv standby dismiss
    """
    result = admin.dismiss_site_warnings()
    _show(result, "The warnings are dismissed." if result.is_changed else "There is no such warning.")


def _show(result: Promotion | SiteChange, text: str) -> None:
    """Print a result. Raises UnavailableError after that, if a part of the change has failed."""
    for warning in result.warnings:
        if warning not in result.problems:
            click.echo(escaped(f"Warning: {warning}"), err=True)
    show(plain(result), text)
    if result.problems:
        raise UnavailableError(" ".join(result.problems))
