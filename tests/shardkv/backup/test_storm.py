"""`create`, `prune`, `verify` and `restore` against each other; see storm.py. BACKUP_SEEDS sets the number of seeds."""

import os

import pytest

from tests.shardkv.backup.storm import Storm
from tests.worlds.s3_mock import LOCATION


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 1 + int(os.environ.get("BACKUP_SEEDS", "4"))))
@pytest.mark.parametrize("storage", ["directory", "s3"])
def test_every_complete_backup_that_the_retention_keeps_is_restored_exactly(
    world, tmp_path, s3, monkeypatch, storage, seed
):
    storm = Storm(world, LOCATION if storage == "s3" else tmp_path, seed, monkeypatch)
    storm.run(60)
    assert storm.reported, storm.seen
