"""Advice for a machine that `host up` has set up. There, `cluster up` would create a second, empty cluster."""

from __future__ import annotations

import os
import shlex

ADMIN_FILE = "/etc/shardkv/admin.env"
"""It exists for as long as the machine belongs to a cluster, and every user can see it."""


def is_host() -> bool:
    return os.path.exists(ADMIN_FILE)


def as_owner(command: str) -> str:
    """Return a command line for this machine's cluster. Only root reads the secret, and sudo drops variables."""
    return f"sudo sh -c {shlex.quote(f'. {ADMIN_FILE} && {command}')}"


def start_hint(otherwise: str) -> str:
    """Return the hint for a cluster that was not found. `otherwise`: the one for other machines."""
    if not is_host():
        return otherwise
    return (
        f"This machine belongs to a cluster of `host up`. Reach it as in `{as_owner('shardkv cluster status')}`. "
        "`systemctl status 'shardkv-*'` shows its services."
    )
