"""Locks beside clients of the last release."""

import pytest

from shardkv import Admin, LockHeld
from tests.worlds.releases import LAST, release
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


OLD_HOLDER = """
import sys
from shardkv import Client, LockHeld

with Client(sys.argv[1], keyspace=sys.argv[2], timeout=60) as db:
    db.lock("old", ttl=200).acquire()
    try:
        db.lock("new", ttl=200, wait=2).acquire()
    except LockHeld:
        pass
    else:
        sys.exit("The lock has two holders.")
"""


def test_a_cache_keeps_the_locks_of_the_last_release_which_exclude_new_ones(shared_cluster):
    name = shared_cluster.new_keyspace(shards=1)
    with Admin(shared_cluster.address) as admin, shared_cluster.client(keyspace=name, timeout=60) as db:
        admin.set_size(name, 20_000, cache=True)
        with db.lock("new", ttl=1.5):
            release(LAST).run(OLD_HOLDER, shared_cluster.address, name)
            for turn in range(20):
                db.put_many({f"page:{turn}:{number}": bytes(500) for number in range(10)})
            until(lambda: not db.count(prefix="page:0:"))
        with pytest.raises(LockHeld):
            db.lock("old", ttl=1, wait=0).acquire()
        admin.drop_keyspace(name)
