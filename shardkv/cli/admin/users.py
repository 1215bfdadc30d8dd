"""`shardkv user`: users, their passwords and their rights."""

import sys

import click

from shardkv.base.units import table
from shardkv.cli.admin.repeats import is_newest_password, remove_once
from shardkv.cli.admin_options import plain, require_whole_cluster, selected_routers, with_admin
from shardkv.cli.key_arguments import key_options
from shardkv.cli.options import KEY, as_json, json_option, keyspaces, printable, show, wants_json
from shardkv.cli.progress import cancel_slow_message
from shardkv.cli.terminal import echo
from shardkv.errors import InvalidArgument
from shardkv.servers.server_command import combined
from shardkv.topology.users import CLUSTER_RIGHTS, DATA_RIGHTS, Grant
lazy from shardkv.admin import Admin

INPUT_BYTES_MAX = 4096

_password_option = click.option(
    "--password-stdin", is_flag=True, help="Read a password from standard input instead of generating a token."
)
_grant_arguments = combined(
    click.argument("name"),
    click.argument("right", type=click.Choice(DATA_RIGHTS + CLUSTER_RIGHTS), metavar="RIGHT"),
    click.option("--keyspace", metavar="NAME", shell_complete=keyspaces, help="For read, write.  [default: default]"),
    click.option("--prefix", type=KEY, metavar="PREFIX", help="For read, write: only the keys that start with this."),
    key_options,
    json_option(),
)


@click.group()
def user() -> None:
    """Add users, and grant or revoke their rights.

    Other accounts than the cluster's own and root must log in, and so must all clients after `cluster up --secure`. See
    docs/security.md.

    \b
    Example:
      shardkv user add shop
      shardkv user grant shop write --prefix cart:
    \f
    # Grants

    When a command returns, its change is in force on every process that answers. Routers and nodes make the same
    checks, and errors name no keyspace that the user has no grant for. Redis clients that are denied get NOAUTH or
    NOPERM.

    A user can have 256 grants. A grant refers to its keyspace by name, so it also covers a keyspace of that name that
    you create later. Users survive `meta rebuild`, and `backup restore --users` brings them back.

    # Passwords

    Prefer tokens to passwords. `--password-stdin` sets a password of your choice, which is stored as a scrypt hash.
    Each process checks only two wrong passwords per second. So while someone is guessing, the first login with a
    correct password can be delayed on that process. Tokens, open connections, and passwords that the process has
    already accepted never wait.
    """


@user.command(short_help="Add a user and print its token.")
@click.argument("name")
@_password_option
@json_option()
@with_admin
def add(admin: Admin, name: str, password_stdin: bool) -> None:
    """Add a user without rights, and print its token. Clients pass the token as their password.

    If the user exists, the command changes nothing, and prints no token, since the cluster stores only its hash. It
    fails if that user has another password.

    \b
    Example:
      shardkv user add shop
      shardkv user add analyst --password-stdin < password.txt
    """
    chosen = _read_password() if password_stdin else None
    try:
        password = admin.add_user(name, password=chosen)
    except InvalidArgument:
        if not _is_added(admin, name, chosen):
            raise
        show({"name": name, "token": None})
        advice = "" if chosen else f" Its token cannot be shown again; `shardkv user rotate {name}` prints a new one."
        echo(f"User {name} already exists.{advice}", err=True)
        return
    message = f"Added user {name}. Give it rights with `shardkv user grant {name} RIGHT`."
    _show_token(name, None if password_stdin else password, message)


@user.command(short_help="Give a user a new token or password.")
@click.argument("name")
@_password_option
@click.option("--finish", is_flag=True, help="Make the previous one invalid instead.")
@json_option()
@with_admin
def rotate(admin: Admin, name: str, password_stdin: bool, finish: bool) -> None:
    """Give a user a new token or password. The previous one stays valid until --finish, or the next rotation.

    \b
    Example:
      shardkv user rotate shop
      shardkv user rotate shop --finish
    """
    if finish and password_stdin:
        raise click.UsageError("--finish sets no password. Rotate first, then finish.")
    if finish:
        admin.finish_rotation(name)
        _show({"name": name}, f"Only the newest password of {name} is valid now.")
        return
    chosen = _read_password() if password_stdin else None
    # A second rotation to the same password would end the previous one early.
    password = (
        chosen if chosen and is_newest_password(admin, name, chosen) else admin.rotate_user(name, password=chosen)
    )
    message = f"The previous password stays valid until `shardkv user rotate {name} --finish`."
    _show_token(name, None if password_stdin else password, message)


@user.command(short_help="Remove a user.")
@click.argument("name")
@json_option()
@with_admin
def remove(admin: Admin, name: str) -> None:
    """Remove a user. Its open connections lose their rights.

    \b
    Example:
      shardkv user remove shop
    """
    is_changed = remove_once(lambda: admin.remove_user(name))
    _show({"name": name}, f"Removed user {name}." if is_changed else f"User {name} was already removed.")


@user.command(short_help="Give a user a right.")
@_grant_arguments
@with_admin
def grant(admin: Admin, name: str, right: str, keyspace: str | None, prefix: bytes | None) -> None:
    """Give a user a right: read or write on keys, or monitor, backup or admin on the cluster.

    write includes read, and admin includes all others. The user `anonymous` stands for clients that do not log in.

    \b
    Example:
      shardkv user grant shop write --keyspace orders --prefix eu:
      shardkv user grant prometheus monitor
    """
    if right in CLUSTER_RIGHTS and keyspace is None:
        require_whole_cluster(f"grants the right {right} on all keyspaces")
    admin.grant(name, right, keyspace=_selected(right, keyspace), prefix=prefix)
    _show_grant("Granted to", name, right, keyspace, prefix)


@user.command(short_help="Take a right from a user.")
@_grant_arguments
@with_admin
def revoke(admin: Admin, name: str, right: str, keyspace: str | None, prefix: bytes | None) -> None:
    """Undo the grant with the same arguments, also on open connections.

    \b
    Example:
      shardkv user revoke shop write --keyspace orders --prefix eu:
    """
    is_changed = remove_once(lambda: admin.revoke(name, right, keyspace=_selected(right, keyspace), prefix=prefix))
    _show_grant("Revoked from" if is_changed else "Already revoked from", name, right, keyspace, prefix)


@user.command("list", short_help="List users and their rights.")
@json_option()
@with_admin
def list_users(admin: Admin) -> None:
    """List users and their rights.

    \b
    Example:
      shardkv user list
    """
    users = admin.users()
    rows = [(one.name, ", ".join(one.credentials), "; ".join(map(_text, one.grants)) or "none") for one in users]
    _show(users, table(("user", "logs in with", "rights"), rows) if rows else "There are no users.")


def _selected(right: str, keyspace: str | None) -> str | None:
    """Return the keyspace of a grant. A right on the cluster has none, so `Admin` refuses --keyspace for it."""
    return selected_routers().keyspace if right in DATA_RIGHTS else keyspace


def _is_added(admin: Admin, name: str, password: str | None) -> bool:
    """Return whether a user exists with this password, or with a token for None."""
    if password is not None:
        return bool(password) and is_newest_password(admin, name, password)
    return any(each.name == name and each.credentials[:1] == ["token"] for each in admin.users())


def _read_password() -> str:
    cancel_slow_message()
    if sys.stdin.isatty():
        return str(click.prompt("Password", hide_input=True, err=True))
    text = sys.stdin.buffer.read(INPUT_BYTES_MAX).decode("utf-8-sig", "surrogateescape").rstrip("\r\n")
    if "\n" in text or "\0" in text:
        raise click.UsageError("Standard input must have one line of UTF-8 text: the password.")
    return text


def _text(granted: Grant) -> str:
    keyspace = f" on {granted.keyspace}" if granted.keyspace else ""
    return granted.right + keyspace + (f" with prefix {printable(granted.prefix)}" if granted.prefix else "")


def _show(result: object, text: str) -> None:
    cancel_slow_message()
    echo(as_json(plain(result)) if wants_json() else text)


def _show_grant(verb: str, name: str, right: str, keyspace: str | None, prefix: bytes | None) -> None:
    granted = Grant(right, _selected(right, keyspace) or "", prefix or b"")
    _show({"name": name, **plain(granted)}, f"{verb} {name}: {_text(granted)}.")


def _show_token(name: str, token: str | None, message: str) -> None:
    """Print a token alone on standard output, for scripts."""
    _show({"name": name, "token": token}, token or message)
    if token and not wants_json():
        click.echo(f"Save this token: it is not shown again. {message}", err=True)
