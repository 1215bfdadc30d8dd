"""A sample of keys has only those that its user may read."""

import msgspec
import pytest

from shardkv import Admin, AuthError, ConditionFailed
from shardkv.wire.hot_keys import SampleRequest
from shardkv.wire.messages import Op
from tests.security.peers import Peer, call
from tests.worlds.waiting import first_result
from tests.worlds.web import repeating


def test_other_keys_show_neither_in_a_list_nor_in_a_total(world):
    reader, monitor = world.new_user("monitor"), world.new_user("monitor")
    with world.admin() as admin:
        admin.grant(reader["user"], "read", keyspace="other", prefix="open:")
        admin.grant(monitor["user"], "read", keyspace="default")
    with Admin(world.addresses[0], **monitor) as admin, pytest.raises(AuthError, match="may not read keyspace"):
        admin.hot_keys("other", seconds=0.1)

    keys = [f"{prefix}:{number}" for prefix in ("open", "secret") for number in range(10)]
    with world.client(keyspace="other") as db, repeating(lambda stop: db.get_many(keys)):
        with Admin(world.addresses[0], **reader) as admin:
            found = first_result(lambda: (found := admin.hot_keys("other", seconds=0.1)).prefixes_by_calls and found)
        assert found.is_restricted and "secret" not in repr(found)
        assert found.calls_s == pytest.approx(found.prefixes_by_calls[0].reads_s)

        everything = call(Op.SAMPLE_KEYS, SampleRequest("other", None, None, 100, prefixes=[b""]))
        for process in ("router-1", "node-1"):
            with Peer(world, process).greet(reader) as peer:
                reply = first_result(lambda: b"open:" in (reply := peer.frame(everything)) and reply)
            assert b"secret" not in reply, msgspec.msgpack.decode(reply)


def test_conflicts_on_other_keys_stay_hidden(world):
    def fail_conditions(stop):
        for key in ("secret:a", "open:a", "secret:b"):
            with pytest.raises(ConditionFailed):
                db.put(key, "x", if_version=1)

    reader = world.new_user("monitor")
    with world.admin() as admin:
        admin.grant(reader["user"], "read", keyspace="other", prefix="open:")
    with world.client(keyspace="other") as db, repeating(fail_conditions), Admin(world.addresses[0], **reader) as admin:
        found = first_result(lambda: (found := admin.hot_keys("other", seconds=0.1)).conflicts_s and found)
    assert [(each.key, each.conflicts_s) for each in found.keys_by_conflicts] == [(b"open:a", found.conflicts_s)]
