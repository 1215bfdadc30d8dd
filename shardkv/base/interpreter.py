"""How to start another Python process that runs this installation of shardkv.

`sys.executable` may be uWSGI or a frozen program, and shardkv may be found only through a changed `sys.path`.

Invariant: a program that is not Python is never started in its place. A frozen program would run again from the top.
"""

import errno
import os
import site
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec


def _absolute(paths: Iterable[str]) -> list[str]:
    found = []
    for path in filter(None, paths):
        with suppress(OSError, TypeError):  # the working directory was deleted, or the entry is no path
            found.append(os.fsdecode(os.path.abspath(path)))
    return found


_PATH_AT_IMPORT = _absolute(sys.path)
"""The import path that led here. It and the working directory may change later."""


def python_executable() -> str:
    """Return the path of an interpreter of this Python version. Raises FileNotFoundError."""
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    beside = [os.path.join(prefix, "bin", name) for prefix in (sys.exec_prefix, sys.base_exec_prefix)]
    for path in () if getattr(sys, "frozen", False) else (sys.executable or "", *beside):
        if "python" in os.path.basename(path).lower() and os.access(path, os.X_OK):
            return path
    raise FileNotFoundError(errno.ENOENT, f"there is no Python interpreter; sys.executable is {sys.executable!r}")


def python_environment() -> dict[str, str]:
    """Return an environment in which that interpreter imports the same packages, in any working directory.

    An ordinary installation gets no further paths, so that restarted processes load an upgrade wherever it is.
    """
    paths = _absolute(os.environ.get("PYTHONPATH", "").split(os.pathsep))
    roots = [str(Path(__file__).parents[2]), str(Path(msgspec.__file__).parents[1])]
    if not {*roots} <= {*paths, *_installed_paths()}:
        library = os.path.dirname(os.__file__)  # before the program's folders, whose modules must not hide it
        paths += [library, os.path.join(library, "lib-dynload"), *roots, *_PATH_AT_IMPORT]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(dict.fromkeys(paths))} if paths else dict(os.environ)


def _installed_paths() -> list[str]:
    """Return the folders of packages that a new interpreter finds by itself, including editable installations."""
    folders = site.getsitepackages()
    paths = list(folders)
    for file in (file for folder in folders for file in Path(folder).glob("*.pth")):
        with suppress(OSError):
            paths += file.read_text(errors="replace").splitlines()
    return paths
