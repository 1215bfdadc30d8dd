"""The compiled merge is built where that is possible, and is never needed."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from shardkv_node.engine.tables import merger

ROOT = Path(__file__).parents[4]
NAME = "shardkv_node.engine.tables._merger"


def python(*arguments, cwd=ROOT, **variables):
    environment = os.environ | {"SHARDKV_PURE_PYTHON": ""} | variables
    done = subprocess.run([sys.executable, *arguments], cwd=cwd, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def install(directory, **variables):
    """Build a wheel and unpack it. Returns its name."""
    pytest.importorskip("hatchling")
    pytest.importorskip("Cython")
    if not shutil.which("cc"):
        pytest.skip("needs a C compiler")
    python("-m", "hatchling", "build", "-t", "wheel", "-d", directory, **variables)
    (wheel,) = directory.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(directory)
    return wheel.name


@pytest.mark.parametrize(("module", "reason"), [(None, "compiler"), (SimpleNamespace(source_crc32=1), "outdated")])
def test_a_missing_or_outdated_module_is_not_used(module, reason, monkeypatch):
    monkeypatch.delenv("SHARDKV_PURE_PYTHON", raising=False)
    monkeypatch.setitem(sys.modules, NAME, module)
    compiled, description = merger.load()
    assert compiled is None and reason in description


def test_the_version_says_that_the_variable_turned_it_off():
    assert "merge: Python (SHARDKV_PURE_PYTHON" in python("-m", "shardkv", "--version", SHARDKV_PURE_PYTHON="1")


@pytest.mark.long
@pytest.mark.parametrize("lacking", ["nothing", "compiler", "headers", "cython"])
def test_a_wheel_works_whatever_is_lacking(lacking, tmp_path):
    (tmp_path / "cython.py").write_text("raise ImportError")
    variables = {
        "compiler": {"CC": "no-such-compiler"},
        "headers": {"CFLAGS": "-nostdinc"},
        "cython": {"PYTHONPATH": str(tmp_path)},
    }.get(lacking, {})
    assert install(tmp_path, **variables).endswith("py3-none-any.whl") == bool(variables)
    expected = "merge: Python" if variables else "merge: compiled"
    assert expected in python("-m", "shardkv", "--version", cwd=tmp_path)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_random_jobs_and_damaged_blocks_under_address_sanitizer(tmp_path):
    library = subprocess.getoutput("cc -print-file-name=libasan.so")
    if not os.path.isfile(library):
        pytest.skip("needs libasan")
    install(tmp_path, CFLAGS="-g -O1 -fsanitize=address,undefined -fno-sanitize-recover=all")
    variables = {"LD_PRELOAD": library, "ASAN_OPTIONS": "detect_leaks=0", "PYTHONMALLOC": "malloc"}
    variables["PYTHONPATH"] = str(tmp_path)
    assert str(tmp_path) in python("-c", f"import {NAME} as module; print(module.__file__)", **variables)
    output = python("-m", "pytest", "-s", Path(__file__).with_name("test_merger.py"), **variables)
    assert "passed" in output and "skipped" not in output
