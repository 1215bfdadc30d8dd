"""The installation from which a launcher starts its processes, and the checks before it restarts any.

Invariant: no process is stopped for a restart unless its successor would run the code of this command, and accept the
configuration.
"""

import os
import re
import shlex
import subprocess
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import psutil

from shardkv.errors import ConfigError, LaunchError
from shardkv.launcher.last_start import config_of
from shardkv.launcher.plan import check_extras
from shardkv.launcher.processes import find_running
from shardkv.launcher.state import ClusterPaths, ProcessesFile
from shardkv.version import __version__

PACKAGES = ("shardkv", "shardkv_node", "shardkv_router")
_PRINT_SOURCES = f"""
from importlib.util import find_spec
from shardkv import __version__
print(__version__, *(find_spec(name).origin for name in {PACKAGES}), sep="\\0", end="")
"""
"""A program that any release can run."""


class Installation:
    """The launcher's Python, with the user, environment and working directory of the process `model`.

    Raises LaunchError if that process cannot be inspected.
    """

    def __init__(self, layout: ClusterPaths, file: ProcessesFile, model: int) -> None:
        self.python = file.python
        try:
            process = psutil.Process(model)
            self._environment, directory = process.environ(), process.cwd()
            self._user, self._group = process.uids().real, process.gids().real
        except (psutil.Error, ProcessLookupError) as error:
            raise LaunchError(
                f"Cannot inspect the cluster: {error}.", hint="Repeat the command as its user."
            ) from error
        if file.python_path is not None:
            self._environment["PYTHONPATH"] = file.python_path
        self._groups: list[int] = []
        with suppress(OSError):
            status = Path(f"/proc/{model}/status").read_text(errors="replace")
            self._groups = [int(group) for line in re.findall(r"(?m)^Groups:(.*)", status) for group in line.split()]
        self._directory = directory if os.access(directory, os.X_OK) else layout.directory

    def run(self, *arguments: str, **variables: str) -> tuple[str, str]:
        """Run Python. Return its output, and its errors if it fails; otherwise an empty string."""
        is_other = self._user != os.geteuid()
        try:
            process = subprocess.Popen(  # `subprocess.run` would kill it at Ctrl-C
                [self.python, "-P", *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                cwd=self._directory,
                env=self._environment | variables,
                user=self._user if is_other else None,
                group=self._group if is_other else None,
                extra_groups=self._groups if is_other else None,
                start_new_session=True,  # Ctrl-C must not leave the cluster without a launcher
            )
        except OSError as error:
            return "", f"{self.python}: {error.strerror}."
        output, errors = process.communicate()
        problem = errors.decode(errors="replace").strip().removeprefix("Error: ")
        return os.fsdecode(output), (
            problem or f"It has exited with code {process.returncode}."
        ) if process.returncode else ""


def check_restart(layout: ClusterPaths, file: ProcessesFile, launcher: int | None) -> None:
    """Raise ShardKVError unless the processes would restart with this code. Requires that they or the launcher run."""
    try:
        config = config_of(file.start)
    except ConfigError as error:
        error.hint = "Nothing was stopped. Correct the file, and repeat the command."
        raise
    check_supported(layout, file)
    model = next((record.pid for record in find_running(layout)), launcher or 0)
    output, problem = Installation(layout, file, model).run("-c", _PRINT_SOURCES)
    python = shlex.quote(file.python)
    if problem:
        raise LaunchError(
            f"Nothing was stopped: the cluster restarts its processes with {python}, which cannot load shardkv. "
            + problem.splitlines()[-1],
            hint="Install this release there, readable for the cluster's user; see docs/upgrading.md.",
        )
    version, *origins = output.split("\0")
    if not all(map(_has_same_sources, PACKAGES, origins, strict=True)):
        other = f"shardkv {version}" if version != __version__ else "another build of shardkv"
        raise LaunchError(
            f"Nothing was stopped: the cluster restarts its processes with {python}, which has {other}. This command "
            f"is from another installation, with {__version__}.",
            hint="To upgrade, install this release in the cluster's environment; see docs/upgrading.md. To restart "
            f"without an upgrade, repeat the command with `{python} -m shardkv`.",
        )
    if origins[0] == _origin(PACKAGES[0]):  # the extras of this command are those of the cluster
        check_extras(config)


def check_supported(layout: ClusterPaths, file: ProcessesFile) -> None:
    """Raise LaunchError if the launcher or the processes, which must be running, cannot serve beside this release."""
    if not file.is_supported:
        directory = shlex.quote(str(layout.directory))
        raise LaunchError(
            f"Nothing was stopped: shardkv {file.launcher_version} has launched the cluster in {layout.directory}, "
            "and is too old for an upgrade while it serves.",
            hint=f"Run `shardkv cluster down --data-dir {directory}`, and then `shardkv cluster up --data-dir "
            f"{directory}`, which keeps the data.",
        )


def check_release(name: str, release: str | None) -> None:
    """Raise LaunchError unless a process that has just restarted runs the release of this command."""
    if release != __version__:
        raise LaunchError(
            f"{name} has started with {f'shardkv {release}' if release else 'an earlier release'}, but this command "
            f"is of {__version__}.",
            hint="Install this release in the cluster's environment, and repeat the command; see docs/upgrading.md.",
        )


def _has_same_sources(package: str, origin: str) -> bool:
    """Compare a package of this command with the one at `origin`. Two builds from git can share a version number."""
    own = _origin(package)
    return own == origin or _sources(Path(own).parent) == _sources(Path(origin).parent)


def _origin(package: str) -> str:
    spec = find_spec(package)
    assert spec is not None and spec.origin is not None
    return spec.origin


def _sources(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*.py")}
