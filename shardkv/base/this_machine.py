"""Advice for a machine that `host up` has set up. There, `cluster up` would create a second, empty cluster."""

import os
import re
import shlex

ADMIN_FILE = "/etc/shardkv/admin.env"
"""A file that exists for as long as the machine belongs to a cluster, and every user can see it."""
SECRET_FILE = "/etc/shardkv/secret"


def is_host() -> bool:
    return os.path.exists(ADMIN_FILE)


def as_owner(command: str) -> str:
    """Return a command line for this machine's cluster. Only root reads the secret, and sudo drops variables."""
    return f"sudo sh -c {shlex.quote(f'. {ADMIN_FILE} && {command}')}"


def for_sudo(advice: str, *, of_host_command: bool = False) -> str:
    """Rewrite the commands in advice about this machine's cluster, if the operator works through sudo."""
    is_own_cluster = of_host_command or os.environ.get("SHARDKV_SECRET_FILE") == SECRET_FILE
    if not (is_own_cluster and "SUDO_USER" in os.environ and is_host()):
        return advice
    advice = re.sub(r"(?m)(`|^  )(shardkv host )", r"\1sudo \2", advice)
    connecting = r"`(shardkv (?:cluster (?!up|down|restart|logs)|shard |keyspace |job |user |backup |standby )[^`]*)`"
    return re.sub(connecting, lambda found: f"`{as_owner(found[1])}`", advice)


def start_hint(otherwise: str) -> str:
    """Return the hint for a cluster that was not found. `otherwise`: the one for other machines."""
    if not is_host():
        return otherwise
    return (
        f"This machine belongs to a cluster of `host up`. Reach it as in `{as_owner('shardkv cluster status')}`. "
        "`systemctl status 'shardkv-*'` shows its services."
    )
