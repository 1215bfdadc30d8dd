"""One grant on the prefix of a queue covers it, and a MOVE reaches nothing outside of its user's grants."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import AuthError, Client, Queue
from shardkv.wire.moves import RowMove
from tests.worlds.waiting import until


@pytest.mark.parametrize("direct", [True, pytest.param(False, marks=pytest.mark.long)])
def test_a_move_needs_the_right_to_write_its_whole_prefix(world, direct):
    owner, other = (world.new_user("read", "write", prefix=prefix) for prefix in ("{m}", "{m}own"))
    with Client(world.addresses, **owner) as db, Client(world.addresses, direct=direct, **other) as limited:
        db.put("{m}secret", "text")
        move = RowMove(b"{m}", b"{m}s", b"{m}t", limit=1, parts=[(0, None)], target=b"{m}own:")
        with pytest.raises(AuthError):
            limited._move(b"{m}own", move, None, {})
        assert db._move(b"{m}own", move, None, {}).values == [b"text"]
        db.delete_range(prefix="{m}")


def test_a_worker_that_may_use_only_its_own_queues_waits_for_many(world):
    names = [f"own-{number}" for number in range(6)]
    login = world.new_user()
    with world.admin() as admin:
        for name in names:
            admin.grant(login["user"], "write", prefix=f"queue:{{{name}}}:")
    with Client(world.addresses, **login) as db, Client(world.addresses, **login) as producer:
        with ThreadPoolExecutor() as pool:
            take = pool.submit(Queue.take_any, [db.queue(name) for name in names], wait=60)
            until(lambda: len(db._transport.watches) == len(names))
            producer.queue(names[3]).put("job")
            (job,) = take.result()
        job.finish()
        assert job.queue == names[3]
