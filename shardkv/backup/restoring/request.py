"""What a restore is asked to do, and what it needs of `Admin`."""

from collections.abc import Callable
from dataclasses import dataclass

from shardkv.backup.location.format import SavedKeyspace
from shardkv.backup.results import RestorePlan
from shardkv.backup.times import When
lazy from shardkv.client.blocking.client import Client


@dataclass(frozen=True)
class RestoreRequest:
    """The arguments of `Admin.restore_backup`."""

    id: str | None
    keyspace: str | None
    as_name: str | None
    replace: bool
    replicas: int | None
    users: bool
    settings: bool
    on_plan: Callable[[RestorePlan], object] | None = None
    at: When | None = None
    prefix: bytes | None = None
    dry_run: bool = False
    lost: bool = False
    try_anyway: bool = False
    allow_deleted_keys: bool = False


@dataclass(frozen=True)
class Keyspaces:
    """What a restore needs of `Admin`."""

    client: "Callable[[str], Client[bytes]]"  # noqa: UP037
    create: Callable[[str, SavedKeyspace], object]
    drop: Callable[..., object]

    def has_keys(self, name: str, prefix: bytes | None = None) -> bool:
        with self.client(name) as db:
            return bool(list(db.scan(prefix=prefix, keys_only=True, limit=1)))
