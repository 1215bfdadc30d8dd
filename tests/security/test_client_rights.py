"""The list of clients and the slow requests have only keys that their user may read."""

import msgspec
import pytest

from shardkv import Admin, AuthError, Client
from shardkv.topology.users import Grant
from shardkv.transport.security.access import Rights
from shardkv.wire.clients import shown_range
from shardkv.wire.messages import Op
from tests.security.peers import Peer, call
from tests.worlds.waiting import until
from tests.worlds.web import mostly_frozen, repeating


def test_a_monitor_sees_the_client_but_only_readable_ranges_and_cannot_disconnect(world):
    monitor, app = world.new_user("monitor"), world.new_user("read")
    with world.admin() as admin:
        admin.grant(monitor["user"], "read", keyspace="default", prefix="open:")
    with (
        Client(world.addresses, client_name="app", **app) as db,
        db.snapshot(prefix="open:"),
        db.snapshot(prefix="secret:"),
        Admin(world.addresses[0], **monitor) as admin,
    ):
        [found] = [each for each in admin.clients().clients if each.name == "app"]
        assert (found.user, {each.start for each in found.snapshots}) == (app["user"], {b"open:", None})
        assert b"secret" not in msgspec.msgpack.encode(found)
        with pytest.raises(AuthError, match="admin"):
            admin.disconnect(found.id)


@pytest.mark.long
def test_a_slow_request_has_its_key_only_for_a_reader(world):
    def slow_keys(admin):
        return {each.start for each in admin.slow_requests().requests if each.client == "late"}

    monitor = world.new_user("monitor")
    with world.admin() as owner, Client(world.addresses, client_name="late", **world.new_user("read")) as db:
        owner.grant(monitor["user"], "read", keyspace="default", prefix="open:")
        with mostly_frozen(world.pid("node-1")):
            for prefix in ("open", "secret"):
                with repeating(lambda stop, prefix=prefix: db.count(prefix=f"{prefix}:", timeout=60)):
                    until(lambda prefix=prefix: f"{prefix}:".encode() in slow_keys(owner))
    with Admin(world.addresses[0], **monitor) as admin:
        assert slow_keys(admin) == {b"open:", None}
    for process in ("router-1", "node-1"):
        with Peer(world, process).greet(monitor) as peer:
            assert b"secret:" not in peer.frame(call(Op.METRICS))


def test_a_sample_of_all_keyspaces_needs_some_readable_key(world):
    with (
        Admin(world.addresses[0], **world.new_user("monitor")) as admin,
        pytest.raises(AuthError, match="any keyspace"),
    ):
        admin.hot_keys(seconds=0.1)


@pytest.mark.parametrize(
    ("start", "stop", "is_shown"),
    [(b"k1", b"k2", True), (b"k", b"l", True), (b"k", None, False), (b"a", b"k", False), (b"z", b"k", False)],
)
def test_a_range_is_shown_only_within_a_grant(start, stop, is_shown):
    assert Rights("ada", [Grant("read", "shop", b"k")]).may_see("shop", *shown_range(start, stop)) == is_shown


def test_reset_ends_the_login_of_a_redis_client(world):
    with Peer(world) as peer:
        assert peer.line("AUTH {user} {password}".format(**world.new_user("read")).encode()) == b"+OK\r\n"
        assert [peer.line(b"GET none"), peer.line(b"RESET")] == [b"$-1\r\n", b"+RESET\r\n"]
        assert peer.line(b"GET none").startswith(b"-NOAUTH")
