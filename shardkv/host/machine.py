"""Changes to the files, users and services of this machine.

Invariants: every change goes through `Machine.will`, so a dry run lists the same changes and makes none. A file is
replaced atomically, and is never open to more users than its final mode allows.
"""

import os
import pwd
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec

from shardkv.base import system
from shardkv.base.data_directory import sync_directory
from shardkv.errors import LaunchError
from shardkv.host import layout
from shardkv.host.layout import DATA, HOST_FILE, USER, HostRecord, read_host, unit_of


class Machine:
    """This machine. `report` gets a line for each change. Methods raise OSError and LaunchError."""

    def __init__(self, report: Callable[[str], object], *, dry_run: bool) -> None:
        self.dry_run = dry_run
        self.changes: list[str] = []
        self.failures: list[str] = []
        """Why steps have failed that the remaining ones do not need."""
        self.report = report

    def will(self, change: str) -> bool:
        """Announce a change, and return whether to make it."""
        self.changes.append(change)
        self.report(f"  {change}")
        return not self.dry_run

    def add_user(self) -> None:
        try:
            pwd.getpwnam(USER)
        except KeyError:
            self.run("useradd", "--system", "--user-group", "--home-dir", DATA, "--shell", "/bin/false", USER)

    def make_directory(self, path: str, mode: int, owner: str = "root") -> None:
        """Create a directory, or give an existing one, such as a mount point, to `owner`."""
        if not (os.path.isdir(path) and is_owner(owner, path)) and self.will(f"create {path} for {owner}"):
            os.makedirs(path, exist_ok=True)
            os.chmod(path, mode)
            shutil.chown(path, owner, pwd.getpwnam(owner).pw_gid)
            sync_directory(Path(path).parent)

    def write(self, path: str | Path, text: str, mode: int = 0o644, *, always: bool = False) -> bool:
        """Write a file unless it has this text, and return whether it differed. Mode 0640 lets the services read it.

        `always`: write it in any case, which also sets its owner and mode.
        """
        path = Path(path)
        if not always and path.exists() and path.read_text(errors="replace") == text:
            return False
        if self.will(f"write {path}"):
            _replace(path, text, mode)
        return True

    def record(self, host: HostRecord) -> None:
        if host != read_host():
            self.write(HOST_FILE, record_text(host))

    def run(self, *command: str) -> None:
        if self.will(" ".join(command)):
            done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
            if done.returncode:
                raise LaunchError(f"`{' '.join(command)}` failed: {done.stderr.strip()}")


@contextmanager
def system_errors() -> Iterator[None]:
    """Turn an OSError into a LaunchError."""
    try:
        yield
    except OSError as error:
        hint = "Run the command with sudo." if os.geteuid() else "Correct that, and repeat the command."
        raise LaunchError(f"Cannot set up this machine: {error}.", hint=hint) from error


@contextmanager
def installation_lock(*, shared: bool) -> Iterator[None]:
    """Keep `host uninstall` apart from `host up`, which may still wait in another terminal. Raises LaunchError."""
    with ExitStack() as stack:
        if os.path.isdir(layout.ETC):
            descriptor = os.open(layout.ETC, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            if not system.try_lock(descriptor, shared=shared):
                raise LaunchError("Another `host` command runs on this machine.", hint="Wait for it, or interrupt it.")
        yield


def record_text(record: msgspec.Struct) -> str:
    return msgspec.json.format(msgspec.json.encode(record)).decode() + "\n"


def unit_property(role: str, name: str) -> str:
    """Return a property of a unit, such as ActiveState; "" without systemd."""
    return other_unit_property(unit_of(role), name)


def other_unit_property(unit: str, name: str) -> str:
    """Return a property of a systemd unit that `host up` has not written."""
    return output_of("systemctl", "show", "--value", f"--property={name}", "--", unit)


def output_of(*command: str) -> str:
    """Return what a command prints; "" if it is missing or hangs."""
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=30, check=False)
    except OSError, subprocess.TimeoutExpired:
        return ""
    return done.stdout.strip()


def is_owner(user: str, path: str) -> bool:
    try:
        return pwd.getpwnam(user).pw_uid == os.stat(path).st_uid
    except KeyError:
        return False


def _private_owner(path: Path) -> int:
    """Return who gets a private file; -1: this user. The user of sudo must be able to copy it from their home."""
    owner = path.parent.stat().st_uid
    return owner if os.geteuid() == 0 and os.environ.get("SUDO_UID") == str(owner) else -1


def _replace(path: Path, text: str, mode: int) -> None:
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with open(descriptor, "w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            if mode == 0o640:
                os.fchown(descriptor, -1, pwd.getpwnam(USER).pw_gid)
            elif mode == 0o600:
                os.fchown(descriptor, _private_owner(path), -1)
            os.fchmod(descriptor, mode)
            system.sync_file(descriptor)
        os.replace(temporary, path)
    finally:
        Path(temporary).unlink(missing_ok=True)
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        system.sync_file(directory)
    finally:
        os.close(directory)
