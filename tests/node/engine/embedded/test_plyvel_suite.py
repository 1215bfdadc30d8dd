"""plyvel's own tests, run against `Engine`: they fail only where ENGINE.md names a difference."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

SUITE = "plyvel==1.5.1"
ADAPTER = Path(__file__).with_name("plyvel_adapter.py")
GUIDE = Path(__file__).parents[4] / "node/shardkv_node/engine/ENGINE.md"

DIFFERENCES = {
    "test_get": "raises `TypeError` for `str`",
    "test_comparator": "`comparator=`",
    "test_invalid_comparator": "`comparator=`",
    "test_property": "`get_property(",
    "test_approximate_sizes": "`approximate_size(",
    "test_version": "`plyvel.__leveldb_version__`",
}
"""Each failing test, and how the guide names the reason."""
NOT_AS_ROOT = {"test_open_read_only_dir"}
"""They want a directory that cannot be written to, so that plyvel itself fails them for root."""


def suite(directory: Path) -> Path:
    """Download plyvel's source archive; return its test file."""
    # pip installs the build tools to read the metadata. With `--no-binary :all:`, it would build those too.
    download = [sys.executable, "-m", "pip", "download", "--no-deps", "--no-binary", "plyvel", "--dest", str(directory)]
    done = subprocess.run([*download, SUITE], capture_output=True, text=True, timeout=280, check=False)
    archives = list(directory.glob("*.tar.gz"))
    if done.returncode or not archives:
        pytest.skip(f"{SUITE} could not be downloaded: {done.stderr.strip()[-300:]}")
    shutil.unpack_archive(archives[0], directory)
    return next(directory.glob("*/test/test_plyvel.py"))


@pytest.mark.long
def test_plyvels_own_tests_fail_only_where_a_difference_is_documented(tmp_path: Path) -> None:
    work = tmp_path / "work"
    work.mkdir()
    shutil.copy(suite(tmp_path), work)
    shutil.copy(ADAPTER, work / "plyvel.py")
    command = [sys.executable, "-m", "pytest", "-q", "-rfE", "-p", "no:cacheprovider", "test_plyvel.py"]
    done = subprocess.run(command, cwd=work, capture_output=True, text=True, timeout=280, check=False)
    assert re.search(r"\b4\d passed", done.stdout), done.stdout[-3000:] + done.stderr
    failed = set(re.findall(r"^(?:FAILED|ERROR) test_plyvel\.py::(\w+)", done.stdout, re.M))
    assert failed - (NOT_AS_ROOT if os.geteuid() == 0 else set()) == DIFFERENCES.keys(), done.stdout[-3000:]
    guide = GUIDE.read_text(encoding="utf-8")
    assert [words for words in DIFFERENCES.values() if words not in guide] == []
