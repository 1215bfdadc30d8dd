"""Loads the compiled builds of the kernels: the modules of the engine that run for each row.

A kernel is plain Python, and ends with a call of `use_compiled`. The `.pxd` file beside it gives its C types, with
which hatch_build.py has Cython compile it. Kernels call each other in C, so either all of them are compiled or none.

Invariant: a build of other sources is never loaded. Its file name has their checksum, so `import` cannot find it.
"""

import os
import sys
import zlib
from functools import cache
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from types import ModuleType

COMPILED = (
    "tables/parsed_rows",
    "tables/merger",
    "tables/fences",
    "tables/point_reads",
    "tablets/gets",
    "tablets/cursors",
    "tablets/scans",
)
"""The kernels, in the folder of the engine."""
INLINED = ("tables/raw", "tables/system_calls")
"""Modules whose `.pxd` files have code, which becomes part of the kernels."""
_NO_BUILD = "no build matches their sources: reinstall with a C compiler and Python's headers"


def builds_in(engine: str) -> dict[str, str]:
    """Return for each kernel the path of the build that matches the sources. hatch_build.py calls it too."""
    checksum = 0
    for name in COMPILED + INLINED:
        for suffix in ".py", ".pxd":
            with open(os.path.join(engine, name + suffix), "rb") as source:
                checksum = zlib.crc32(source.read(), checksum)
    return {name: os.path.join(engine, f"{name}.{checksum:08x}{EXTENSION_SUFFIXES[0]}") for name in COMPILED}


@cache
def _builds() -> tuple[dict[str, ModuleType], str]:
    """Return the builds that this process uses, not yet run, by the names of their modules; or none, and the reason.

    It opens all of them at once, since one may not load, and an upgrade can delete the files.
    """
    package = find_spec("shardkv_node")
    if package is None or package.origin is None or _is_turned_off():
        return {}, _NO_BUILD
    try:
        paths = builds_in(os.path.join(os.path.dirname(package.origin), "engine"))
    except OSError:  # a frozen or zipped program has no such files
        return {}, _NO_BUILD
    if not all(map(os.path.exists, paths.values())):
        return {}, _NO_BUILD
    builds = {}
    for kernel, path in paths.items():
        spec = spec_from_file_location("shardkv_node.engine." + kernel.replace("/", "."), path)
        assert spec is not None
        try:
            builds[spec.name] = module_from_spec(spec)
        except ImportError as error:  # built for another C library, or on a file system with `noexec`
            return {}, f"a build does not load: {error}"
    return builds, ""


def _is_turned_off() -> bool:
    return os.environ.get("SHARDKV_PURE_PYTHON", "") not in ("", "0")


def why_uncompiled() -> str | None:
    """Return why the kernels run in the interpreter, or None if they are compiled."""
    return "SHARDKV_PURE_PYTHON is set" if _is_turned_off() else _builds()[1] or None


def use_compiled(name: str) -> None:
    """Let the import of this kernel return its build, if there is one. The build runs this line too."""
    build = _builds()[0].get(name)
    if build is not None and sys.modules[name].__file__ != build.__file__:
        assert build.__spec__ is not None and build.__spec__.loader is not None
        sys.modules[name] = build
        build.__spec__.loader.exec_module(build)
