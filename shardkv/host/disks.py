"""The disks of a machine.

Invariant: nothing is written in the place of a disk that is not mounted. Only `host up` creates the directory of a node
on a disk, and only while that disk has its recorded mount point. The node's unit does not start without both.
"""

import os
import re
import shlex
import stat
from collections.abc import Collection, Iterator
from pathlib import Path

import psutil
from msgspec.structs import replace

from shardkv.base.paths import expand_home
from shardkv.errors import InvalidArgument
from shardkv.host.layout import DATA, USER, HostRecord
from shardkv.host.machine import output_of

FSTAB, MOUNTS = Path("/etc/fstab"), Path("/proc/self/mounts")


def parse_directory(text: str) -> str:
    """Return the absolute path of a directory, without links. Raises InvalidArgument if a unit could not name it."""
    path = os.path.realpath(expand_home(text))
    if not text or not path.isprintable() or path != path.strip() or "\\" in path:
        raise InvalidArgument(
            f"systemd cannot use the directory {text!r}.",
            hint="Choose a path without backslashes, control characters, or a space at its end.",
        )
    return path


def mount_point(directory: str, table: Path | None = None) -> str:
    """Return the mount point that has `directory` now, or according to `table`."""
    table = table or MOUNTS
    lines = table.read_text(errors="replace").splitlines() if table.exists() else []
    rows = [line.split() for line in lines if not line.lstrip().startswith("#")]
    points = [re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), row[1]) for row in rows if len(row) > 1]
    if table != MOUNTS:  # unlike the kernel, it may name links
        points = [os.path.realpath(point) for point in points if point.startswith("/")]
    above = [os.path.normpath(point) for point in points if Path(directory).is_relative_to(point)]
    return max(above, key=len, default="/")


def is_mounted(host: HostRecord, disk: str) -> bool:
    return len(mount_point(disk)) >= len(host.disks[disk])


def with_new_mounts(host: HostRecord) -> HostRecord:
    """Return the record with the disks that were mounted since, in the place of a plain directory."""
    return replace(host, disks={disk: max(point, mount_point(disk), key=len) for disk, point in host.disks.items()})


def nodes_on(disks: Collection[str]) -> dict[str, str]:
    """Return the disk of each node that has run on one of these."""
    return {file.parent.name: disk for disk in disks for file in Path(disk).glob("shardkv/*/node.json")}


def disk_problems(host: HostRecord, with_data: Collection[str]) -> Iterator[str]:
    """Check each disk. `with_data`: the nodes whose directories must exist."""
    for disk, recorded in host.disks.items():
        expected = max(recorded, mount_point(disk, FSTAB), _unit_mount_point(disk), key=len)
        places = [place for place in host.places if place.disk == disk and not os.path.isdir(place.directory)]
        if not places:
            if not is_mounted(host, disk):  # what is visible there is not what the nodes last used
                yield f"{recorded} is not mounted. Mount it."
            continue
        if len(mount_point(disk)) < len(expected):
            yield f"{expected} is not mounted. Mount it."
        elif not os.path.isdir(disk):
            yield f"{disk} is not a directory. Mount a disk there."
        elif lost := [place.name for place in places if place.name in with_data]:
            yield (
                f"The data of {', '.join(lost)} is missing in {disk}. Mount its disk. If the data is lost, repeat the "
                "command with --replace."
            )
        elif recorded == "/" and not os.path.isdir(own := os.path.join(disk, "shardkv")):
            yield (
                f"No disk is mounted at {disk}. Mount it. To use the root file system instead, run "
                f"`mkdir {shlex.quote(own)}`."
            )
        elif closed := [path for path in (Path(disk), *Path(disk).parents) if not _may_enter(path)]:
            yield f"The user {USER} cannot enter {closed[0]}. Allow that with `chmod o+x`."


def free_disks() -> list[str]:
    """Return a mount point of each writable disk, except for those of the system and of the default directory."""
    mounts = [each for each in psutil.disk_partitions() if "rw" in each.opts.split(",")]
    reserved = ("/", "/boot", "/boot/efi", "/efi", "/home", "/tmp", "/usr", "/var", mount_point(DATA))
    used = {each.device for each in mounts if each.mountpoint in reserved}
    return sorted({each.device: each.mountpoint for each in mounts if each.device not in used}.values())


def _unit_mount_point(directory: str) -> str:
    """Return the mount point that has `directory` according to the mount units of systemd."""
    for path in map(str, (directory, *Path(directory).parents)):
        if output_of("systemctl", "show", "--value", "--property=FragmentPath", path).startswith("/etc/"):
            return path
    return "/"


def _may_enter(directory: Path) -> bool:
    try:
        return bool(directory.stat().st_mode & stat.S_IXOTH) or USER in (directory.owner(), directory.group())
    except KeyError:  # its owner has no name
        return False
