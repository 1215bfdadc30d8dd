"""The rights of topics, for Python and Redis clients."""

import pytest
import redis

from shardkv import AuthError, Client


def test_a_grant_covers_one_topic_or_a_prefix(world):
    login = world.new_user("write", prefix="topic:{news}:")
    with world.admin() as admin:
        admin.grant(login["user"], "read", prefix="topic:{order.")
    with Client(world.addresses, timeout=60, **login) as db:
        with db.subscribe("news", pattern="order.*") as subscription:
            db.topic("news").publish(1)
            assert next(subscription).payload == 1
        for call in (
            lambda: db.topic("order.1").publish(1),
            lambda: db.subscribe("news", "newsletter"),
            lambda: db.subscribe(pattern="*.failed"),
        ):
            with pytest.raises(AuthError):
                call()


def test_a_redis_subscriber_gets_nothing_after_it_has_lost_its_right(world):
    login = world.new_user("read", prefix="topic:{secret")
    options = {"ssl": True, "ssl_ca_certs": str(world.ca_file), "username": login["user"], "retry": None}
    address = world.proxies["router-1"].target
    with (
        redis.Redis(*address, password=login["password"], socket_timeout=60, protocol=2, **options) as db,
        world.client(timeout=60) as owner,
        world.admin() as admin,
    ):
        with pytest.raises(redis.exceptions.NoPermissionError):
            db.pipeline().publish("secret", "x").execute()
        link = db.connection_pool.get_connection()
        link.send_command("PSUBSCRIBE", "secre*")
        with pytest.raises(redis.exceptions.NoPermissionError):
            link.read_response()
        link.send_command("PSUBSCRIBE", "secret*")
        link.read_response()
        admin.grant(login["user"], "read", prefix="another")
        owner.topic("secret").publish("first")
        assert link.read_response()[-1] == b"first"
        assert db.pubsub_numpat() == 1
        admin.revoke(login["user"], "read", prefix="topic:{secret")
        assert db.pubsub_numpat() == 0
        owner.topic("secret").publish("second")
        with pytest.raises(redis.exceptions.ConnectionError):
            link.read_response()
