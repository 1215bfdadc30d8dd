"""The compiled modules are built where that is possible, and are never needed."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from shardkv.platform.kernels import KERNELS, checksum_of, load_kernel

ROOT = Path(__file__).parents[2]
TWIN_TESTS = [
    "tests/node/engine/compaction/test_merger.py",
    "tests/node/engine/tablets/test_get_kernel.py",
    "tests/node/engine/tablets/test_scan_kernel.py",
    "tests/node/engine/writes/test_compiled_writes.py",
]


def python(*arguments, cwd=ROOT, **variables):
    environment = os.environ | {"SHARDKV_PURE_PYTHON": ""} | variables
    done = subprocess.run([sys.executable, *arguments], cwd=cwd, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def sources():
    return [source for package in ("shardkv", "node", "router") for source in (ROOT / package).rglob("*.pyx")]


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


@pytest.mark.parametrize("name", KERNELS)
@pytest.mark.parametrize("reason", ["compiler", "outdated"])
def test_a_missing_or_outdated_module_is_not_used(name, reason, monkeypatch):
    (source,) = [path for path in sources() if KERNELS[name].endswith(path.stem)]
    outdated = SimpleNamespace(source_crc32=1, __file__=str(source.with_suffix(".so")))
    monkeypatch.delenv("SHARDKV_PURE_PYTHON", raising=False)
    monkeypatch.setitem(sys.modules, KERNELS[name], outdated if reason == "outdated" else None)
    compiled, description = load_kernel(name)
    assert compiled is None and reason in description


def test_a_change_of_an_included_file_outdates_a_module(tmp_path):
    (source := tmp_path / "_a.pyx").write_text('\ninclude "_b.pxi"')
    checksums = set()
    for text in ("old", "new"):
        (tmp_path / "_b.pxi").write_text(text)
        checksums.add(checksum_of(str(source)))
    assert len(checksums) == 2


def test_each_source_is_listed_and_declares_its_interface():
    assert len(sources()) == len(KERNELS)
    for source in sources():
        assert source.with_suffix(".pyi").exists()
        assert not re.search(r"^(from|import) shardkv|(?<!self)\._[a-z]", source.read_text(), re.MULTILINE), source


def test_the_version_says_that_the_variable_turned_them_off():
    lines = python("-m", "shardkv", "--version", SHARDKV_PURE_PYTHON="1").splitlines()
    assert lines[1].startswith("kernels: ")
    assert lines[2:] == [f"{name}: Python (SHARDKV_PURE_PYTHON is set)" for name in KERNELS]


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
    version = python("-m", "shardkv", "--version", cwd=tmp_path)
    assert all(f"{name}: {'Python' if variables else 'compiled'}" in version for name in KERNELS)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_random_input_and_damaged_blocks_under_address_sanitizer(tmp_path):
    library = subprocess.getoutput("cc -print-file-name=libasan.so")
    if not os.path.isfile(library):
        pytest.skip("needs libasan")
    install(tmp_path, CFLAGS="-g -O1 -fsanitize=address,undefined -fno-sanitize-recover=all")
    variables = {"LD_PRELOAD": library, "ASAN_OPTIONS": "detect_leaks=0", "PYTHONMALLOC": "malloc"}
    variables["PYTHONPATH"] = str(tmp_path)
    variables["PYTHONSAFEPATH"] = "1"
    # Imported before pytest puts the repository on the path, so that the tests use the modules of the wheel.
    modules = ", ".join(KERNELS.values())
    code = f"import {modules}, sys, pytest; print(*[each.__file__ for each in ({modules})]); sys.exit(pytest.main())"
    output = python("-c", code, "-s", *TWIN_TESTS, **variables)
    assert output.splitlines()[0].count(str(tmp_path)) == len(KERNELS)
    assert "passed" in output and "skipped" not in output
