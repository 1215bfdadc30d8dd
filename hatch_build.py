"""Builds the optional compiled merge (node/shardkv_node/engine/tables/merger.py), as a hook of hatchling.

The installation succeeds without it if the compiler, Python's headers or Cython are missing. `CC` and `CFLAGS` choose
the compiler and its options. `python hatch_build.py [OUTPUT]` only builds the module, by default beside its source.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import zlib
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE = "shardkv_node/engine/tables"
SOURCE = Path(__file__).parent / "node" / PACKAGE / "_merger.pyx"
MODULE = SOURCE.with_suffix(sysconfig.get_config_var("EXT_SUFFIX"))


class CompiledMerge(BuildHookInterface):
    """Adds the module to a wheel, or puts it beside its source for an editable installation."""

    def dependencies(self) -> list[str]:
        return ["cython>=3.0"] if is_wanted() else []

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._output = tempfile.TemporaryDirectory()
        if not is_wanted():
            return
        module = MODULE if version == "editable" else Path(self._output.name, MODULE.name)
        try:
            build(module)
        except (OSError, subprocess.CalledProcessError) as error:
            self.app.display_warning(f"shardkv will merge in Python, because a build step failed: {error}")
            return
        if version != "editable":
            build_data["force_include"][str(module)] = f"{PACKAGE}/{module.name}"
            build_data.update(pure_python=False, infer_tag=True)

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._output.cleanup()


def compiler() -> list[str]:
    return shlex.split(os.environ.get("CC", "")) or ["cc"]


def is_wanted() -> bool:
    return os.environ.get("SHARDKV_PURE_PYTHON", "") in ("", "0") and shutil.which(compiler()[0]) is not None


def build(module: Path) -> None:
    """Compile the source. The module is replaced by a rename, because running processes may have mapped the old one."""
    with tempfile.TemporaryDirectory(dir=module.parent) as directory:
        code, built = Path(directory, "_merger.c"), Path(directory, module.name)
        subprocess.run([sys.executable, "-m", "cython", SOURCE, "-o", code], check=True)
        flags = ["-shared", "-fPIC", "-O3", "-fwrapv", "-DNDEBUG", f"-I{sysconfig.get_path('include')}"]
        flags += [f"-DSOURCE_CRC32={zlib.crc32(SOURCE.read_bytes())}UL", *shlex.split(os.environ.get("CFLAGS", ""))]
        if sys.platform == "darwin":  # Python's own symbols are found when the module is loaded
            flags += ["-undefined", "dynamic_lookup"]
        subprocess.run([*compiler(), *flags, code, "-o", built], check=True)
        built.replace(module)


if __name__ == "__main__":
    build(Path(sys.argv[1]) if sys.argv[1:] else MODULE)
