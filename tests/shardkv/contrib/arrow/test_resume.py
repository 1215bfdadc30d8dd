"""What `export --resume` keeps, and what it says."""

from unittest import mock

import pyarrow.parquet as pq
import pytest

from shardkv import SnapshotLost
from shardkv.contrib.arrow.reading import PageConverter


@pytest.fixture
def resume(run, url, db, tmp_path):
    db.put("a", "first")
    options = ["--format", "parquet", "--snapshot", "--resume", "--router", url, "--timeout", "60"]
    return lambda: run("export", str(tmp_path / "out"), *options)


def test_a_node_that_is_only_out_of_reach_does_not_end_the_snapshot(db, resume, tmp_path):
    with mock.patch.object(PageConverter, "pages", side_effect=SnapshotLost("Cut off.", detail={"node": "node-1"})):
        assert resume().code != 0
    db.put("a", "later")
    assert resume().code == 0
    assert pq.read_table(tmp_path / "out")["_value"].to_pylist() == [b"first"]


def test_a_complete_export_does_not_pass_for_a_new_one(resume, caplog):
    assert "already complete" not in resume().err + caplog.text
    assert "already complete" in resume().err + caplog.text
