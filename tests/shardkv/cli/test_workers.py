"""The processes of --jobs."""

import multiprocessing
import os
import time

import pytest

from shardkv.cli.data.workers import task_map
from shardkv.cli.options import ClientOptions
from shardkv.errors import LaunchError


@pytest.mark.long
@pytest.mark.parametrize(
    ("task", "items", "error"), [(time.sleep, [9999, -1], ValueError), (os._exit, [1], LaunchError)]
)
def test_a_failed_or_killed_task_ends_all_workers(router, task, items, error):
    before = set(multiprocessing.active_children())
    with pytest.raises(error), task_map(ClientOptions(router.address, "default", 5), 2, None) as run:
        list(run(task, items))
    assert set(multiprocessing.active_children()) <= before
