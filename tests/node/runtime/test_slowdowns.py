"""A node reads without blocking with any Python, and says when it cannot, or lacks its compiled modules."""

import errno
import os
from unittest.mock import Mock

import pytest

from shardkv.base import no_wait
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.runtime.slowdowns import find_slowdowns


def test_a_python_without_the_flag_reads_without_waiting(tmp_path, monkeypatch):
    (path := tmp_path / "file").write_bytes(b"0123456789")
    if no_wait.is_refused(str(path)):
        pytest.skip("this file system cannot tell")
    monkeypatch.delattr(os, "RWF_NOWAIT", raising=False)
    monkeypatch.delattr(os, "preadv", raising=False)
    file = OsVfs().open_read(str(path))
    assert file.pread_cached(2, 3) == b"234"
    assert file.pread_cached(8, 3) is None  # a read that waits would return two bytes
    with pytest.raises(OSError, match="Bad file descriptor"):
        no_wait.read_into(-1, bytearray(1), 0)


@pytest.mark.parametrize(("code", "blocks"), [(errno.EOPNOTSUPP, True), (errno.EAGAIN, False)])
def test_slowdowns_are_logged(tmp_path, monkeypatch, caplog, code, blocks):
    (tmp_path / "IDENTITY").write_bytes(b"1")
    monkeypatch.setenv("SHARDKV_PURE_PYTHON", "1")
    monkeypatch.setattr(no_wait, "read_into", Mock(side_effect=OSError(code, "")))
    assert len(find_slowdowns(str(tmp_path))) == 1 + blocks
    assert "kernels_missing reason='SHARDKV_PURE_PYTHON is set'" in caplog.text
    assert ("disk_reads_block" in caplog.text) == blocks
