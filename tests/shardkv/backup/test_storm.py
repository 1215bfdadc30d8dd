"""`create`, `prune`, `verify` and `restore` against each other; see storm.py."""

import pytest

from tests.cases import seeds
from tests.shardkv.backup.storm import Storm
from tests.worlds.s3_mock import LOCATION


@pytest.mark.parametrize("seed", seeds(0, long=2, first=1))
@pytest.mark.parametrize("storage", ["directory", "s3"])
def test_every_complete_backup_that_the_retention_keeps_is_restored_exactly(
    world, tmp_path, s3, monkeypatch, storage, seed
):
    storm = Storm(world, LOCATION if storage == "s3" else tmp_path, seed, monkeypatch)
    storm.run(60)
    assert storm.reported, storm.seen
