"""The compiled modules are built where that is possible, and are never needed."""

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from shardkv.base.kernels import COMPILED, INLINED, builds_in, why_uncompiled

ROOT = Path(__file__).parents[3]
ENGINE = "node/shardkv_node/engine"
KERNEL_TESTS = [
    "tests/node/engine/compaction/test_merger.py",
    "tests/node/engine/compaction/test_shorter_ways.py",
    "tests/node/engine/tables/test_table_index.py",
    "tests/node/engine/tablets/test_get_kernel.py",
    "tests/node/engine/tablets/test_scan_kernel.py",
]
MODULES = ", ".join("shardkv_node.engine." + name.replace("/", ".") for name in COMPILED)
PRINT_FILES = f"import {MODULES}; print(*[each.__file__ for each in ({MODULES})])"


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


@pytest.mark.skipif(why_uncompiled() is not None, reason="needs a build")
def test_no_build_is_used_once_a_source_has_changed_or_a_module_does_not_load(tmp_path):
    shutil.copytree(ROOT / "node", tmp_path / "node")

    def suffixes():
        files = python("-c", PRINT_FILES, PYTHONPATH=str(tmp_path / "node")).split()
        assert all(file.startswith(str(tmp_path)) for file in files)
        return {Path(file).suffix for file in files}

    assert suffixes() == {".so"}
    source = tmp_path / ENGINE / "tablets/gets.py"
    source.write_text((text := source.read_text()) + "# changed\n")
    assert suffixes() == {".py"}
    source.write_text(text)
    build = Path(builds_in(str(tmp_path / ENGINE))["tablets/scans"])
    build.write_text("as if for another C library")
    assert suffixes() == {".py"}
    version = python("-m", "shardkv", "--version", PYTHONPATH=str(tmp_path / "node"))
    assert "kernels: Python (" in version and build.name in version
    build.unlink()
    assert suffixes() == {".py"}


@pytest.mark.skipif(why_uncompiled() is not None, reason="needs a build")
def test_a_process_keeps_its_builds_when_an_upgrade_deletes_them(tmp_path):
    shutil.copytree(ROOT / "node", tmp_path / "node")
    builds = list(builds_in(str(tmp_path / ENGINE)).values())
    code = f"import os, shardkv_node.engine.tables.merger; [*map(os.remove, {builds})]; {PRINT_FILES}"
    assert python("-c", code, PYTHONPATH=str(tmp_path / "node")).split() == builds


def test_each_source_is_part_of_the_checksum(tmp_path):
    shutil.copytree(ROOT / ENGINE, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.so", "*.pyc"))
    declarations, builds = list(tmp_path.rglob("*.pxd")), builds_in(str(tmp_path))
    assert len(declarations) == len(COMPILED + INLINED)
    for source in [*declarations, *(path.with_suffix(".py") for path in declarations)]:
        source.write_text(source.read_text() + "\n")
        assert builds != (builds := builds_in(str(tmp_path))), source


def test_the_variable_turns_them_off_and_the_sources_need_no_cython():
    code = f"import sys; sys.modules['cython'] = sys.modules['Cython'] = None; {PRINT_FILES}"
    assert {Path(file).suffix for file in python("-c", code, SHARDKV_PURE_PYTHON="1").split()} == {".py"}
    lines = python("-m", "shardkv", "--version", SHARDKV_PURE_PYTHON="1").splitlines()
    assert lines[1:] == ["kernels: Python (SHARDKV_PURE_PYTHON is set)"]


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
    assert f"kernels: {'Python' if variables else 'compiled'}" in version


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
    output = python(
        "-c", f"{PRINT_FILES}; import sys, pytest; sys.exit(pytest.main())", "-s", *KERNEL_TESTS, **variables
    )
    assert all(file.startswith(str(tmp_path)) and file.endswith(".so") for file in output.splitlines()[0].split())
    assert "passed" in output and "skipped" not in output
