"""The cluster settings for which `cluster up`, `host up` and the Helm chart have an option."""

from collections.abc import Callable
from typing import Any

from shardkv.admin.admin import Admin
from shardkv.admin.read_leases import lease_warnings


def set_switch(admin: Admin, name: str, report: Callable[[str], object], *, is_on: bool) -> None:
    """Change a setting, unless it has this value. Raises ShardKVError."""
    if getattr(admin.settings(), name) != is_on:
        changed: dict[str, Any] = {name: is_on}
        admin.change_settings(**changed)
    if name == "read_leases":
        for warning in lease_warnings(admin, is_on=is_on):
            report(warning)
