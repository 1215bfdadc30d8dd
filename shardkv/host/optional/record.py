"""The settings of an optional service, as stored in /etc/shardkv/services/NAME.json."""

import os
import pwd
from pathlib import Path

import msgspec

from shardkv.base.data_directory import decode_state
from shardkv.host import layout
from shardkv.host.layout import HostRecord

FORMAT = 1
SETTINGS = {
    "backup": ("location", "key_file", "schedule", "keep", "verify"),
    "follow": ("location", "key_file", "every_s", "rotate_ends"),
    "standby": ("location", "key_file"),
    "monitoring": ("port",),
}
"""The fields of `ServiceRecord` that each service uses."""


class ServiceRecord(msgspec.Struct, frozen=True, kw_only=True):
    format: int = FORMAT
    name: str
    data_dir: str = ""
    """The directory of its cluster of `cluster up`. Empty: it serves the cluster of `host up`."""
    user: int
    group: int
    location: str = ""
    key_file: str = ""
    schedule: str = "03:00"
    """See systemd.time(7)."""
    keep: int = 14
    verify: str = "all"
    """What a backup service verifies: "all", "quick", or a share such as "daily/28"."""
    every_s: float = 10.0
    rotate_ends: bool = False
    port: int = 7481
    """The page of `cluster up --web` has 7480, and keeps it in an adoption."""
    cluster_id: str = ""
    location_id: str = ""
    """The service writes nothing if its cluster or its location has another id. Empty in the files of 0.9.0."""

    @property
    def user_name(self) -> str:
        try:
            return pwd.getpwuid(self.user).pw_name
        except KeyError:
            return str(self.user)

    @property
    def cluster(self) -> str:
        """A description of the service's cluster, for messages."""
        name = f"cluster {self.cluster_id}" if self.cluster_id else "the cluster"
        return f"{name} in {self.data_dir}" if self.data_dir else f"{name} of `host up`"

    @property
    def command(self) -> str:
        """The command that sets it up again."""
        return f"shardkv host service {self.name}"


def directory() -> str:
    return f"{layout.ETC}/services"


def record_file(name: str) -> str:
    return f"{directory()}/{name}.json"


def variables_file(name: str) -> str:
    return f"{directory()}/{name}.env"


def read_service(name: str) -> ServiceRecord | None:
    """Raises StorageError, OSError."""
    path = record_file(name)
    if not os.path.exists(path):
        return None
    hint = f"Delete it, and repeat `shardkv host service {name}` with all its options."
    return decode_state(Path(path).read_bytes(), path, ServiceRecord, format_max=FORMAT, hint=hint)


def read_services() -> list[ServiceRecord]:
    """Return the services of this machine. Raises StorageError, OSError."""
    return [service for name in SETTINGS if (service := read_service(name)) is not None]


def adopted_directory(host: HostRecord | None) -> str:
    """Return the `data_dir` of the cluster that this machine has finished adopting, or an empty string."""
    if host is None or host.old is None or host.is_adopting:
        return ""
    return os.path.realpath(host.old.directory)
