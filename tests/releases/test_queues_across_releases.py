"""Unique keys of dead letters, beside workers of the last release."""

import pytest

from tests.worlds.releases import LAST, release

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

OLD_PROGRAM = """
import sys
from shardkv import Client

with Client(sys.argv[1], keyspace=sys.argv[2], timeout=60) as db:
    queue = db.queue("mail")
    if sys.argv[3] == "fail":
        for key in "purged", "retried":
            queue.put("old", unique=key, priority=1)
            queue.take().fail("no", retry=False)
    else:
        assert queue.purge_dead([queue.dead_letters()[0].id]) == queue.retry_dead() == 1
        with queue.take() as job:
            assert job.payload == "old"
        assert [queue.put("again", unique=key) for key in ("purged", "retried")] == sys.argv[3:]
"""


def test_the_last_release_leaves_the_keys_that_new_jobs_have_taken_from_its_letters(shared_cluster):
    name = shared_cluster.new_keyspace(shards=1)
    with shared_cluster.client(keyspace=name, timeout=60) as db:
        queue = db.queue("mail")
        release(LAST).run(OLD_PROGRAM, shared_cluster.address, name, "fail")
        ids = [queue.put("new", unique=key) for key in ("purged", "retried")]
        release(LAST).run(OLD_PROGRAM, shared_cluster.address, name, *ids)
        assert [(job.id, job.payload) for job in queue.take_many(9)] == [(id, "new") for id in ids]
