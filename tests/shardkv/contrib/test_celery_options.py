"""The options of Celery's broker: those of the Redis transport, and `global_keyprefix` through an upgrade."""

import pytest
from kombu import Exchange, Queue
from kombu.transport import redis

from shardkv import InvalidArgument
from shardkv.contrib.celery import options, queue_order
from shardkv.contrib.celery.queue_order import QueueOrder
from tests.shardkv.contrib.kombu_calls import (
    COMMANDS,
    TASKS,
    as_of_old_publisher,
    consume,
    counts,
    publish,
)


def test_each_option_of_the_redis_transport_is_honored_or_gets_one_warning_with_advice(caplog):
    options._warn_once.cache_clear()
    names = {*redis.SentinelChannel.from_transport_options, "polling_interval", "reauth_check_interval"}
    for _ in range(2):
        options.to_options(dict.fromkeys(names, "sorted"))
    warned = [record.message.split()[1].removeprefix("option=") for record in caplog.records]
    assert sorted(warned) == sorted(names - {"global_keyprefix", "queue_order_strategy", "body_encoding"})
    assert "does not know" not in caplog.text
    options.to_options({"leese": 5})
    assert "option=leese" in caplog.text
    with pytest.raises(InvalidArgument, match="True or False"):
        options.to_options({"inherit_unprefixed": "no"})


@pytest.mark.parametrize(("strategy", "expected"), [("priority", "bbaa"), ("sorted", "aabb"), ("round_robin", "abab")])
def test_queue_order_strategy(strategy, expected):
    order = QueueOrder("ba", prefix="", inherits=False, strategy=strategy)
    left = {"a": 2, "b": 2}
    for name in expected:
        assert next(each for each in order.next_order(0) if left[each]) == name
        left[name] -= 1


@pytest.mark.long
def test_a_worker_follows_queue_order_strategy(connect):
    connection = connect(queue_order_strategy="sorted")
    receive = consume(connection, Queue("b"), Queue("a"), prefetch_count=1)
    publish(connection, "first", "a")
    message = receive()
    for name in "bbaa":
        publish(connection, name, name)
    for name in "aabb":
        message.ack()
        message = receive()
        assert message.payload == name


def test_a_backlog_does_not_starve_inherited_queues():
    order = QueueOrder(["q"], prefix="p:", inherits=True, strategy="round_robin")
    assert [order.next_order(now) for now in (0, 0.5, 1)] == [["q", "p:q"], ["p:q", "q"], ["q", "p:q"]]
    order.on_foreign("q", {"id"}, 1)
    assert [order.next_order(now) for now in (10, 11)] == [["p:q"], ["q", "p:q"]]


def test_a_prefix_keeps_tasks_and_commands_apart(connect, db):
    sites = {prefix: connect(global_keyprefix=prefix) for prefix in ("", "one:", "two:")}
    commands = {prefix: consume(connect(global_keyprefix=prefix), COMMANDS, no_ack=True) for prefix in sites}
    for connection in sites.values():
        Queue("tasks", Exchange("all", "fanout"))(connection).declare()
    for prefix, connection in sites.items():
        for exchange in ("", "all", "celery.pidbox"):
            publish(connection, [prefix], exchange=exchange)
    assert db.queue_names() == ["one:tasks", "tasks", "two:tasks"]
    assert {key.split(b"-")[0].split(b":")[0] for key in db.scan(keys_only=True)} == {b"celery", b"queue"}
    assert db.count(prefix="celery-mail:") == 0
    for prefix, connection in reversed(sites.items()):
        assert commands[prefix]().payload == [prefix]
        assert [TASKS(connection).get(no_ack=True).payload for _ in range(2)] == [[prefix]] * 2
        assert TASKS(connection).get() is None


def test_a_prefixed_worker_runs_the_waiting_delayed_and_dead_tasks_of_0_4_0(connect, db, monkeypatch):
    monkeypatch.setattr(queue_order, "FOREIGN_PAUSE_S", 0)
    old = db.queue("tasks")
    old.put(as_of_old_publisher("dead"))
    old.take().fail("refused", retry=False)
    publish(connect(), "of an upgraded site without a prefix, which has no worker")
    old.put(as_of_old_publisher("waiting"))
    old.put(as_of_old_publisher("delayed"), delay=0.1)
    assert TASKS(connect(global_keyprefix="one:")).purge() == 0
    connection = connect(global_keyprefix="one:")
    receive = consume(connection, TASKS, no_ack=True, prefetch_count=1)
    old.retry_dead()
    publish(connection, "new")
    assert {receive().payload for _ in range(4)} == {"waiting", "delayed", "dead", "new"}
    connection.close()
    assert sum(counts(db)) == 1
    old.put(as_of_old_publisher("left alone"), priority=9)
    assert TASKS(connect(global_keyprefix="one:", inherit_unprefixed=False)).get() is None


def test_a_prefixed_program_uses_the_stored_bindings_of_0_4_0(connect, db):
    db.put(
        "celery-binding:{all}:tasks:", '{"exchange":"all","exchange_type":"fanout","routing_key":"","queue":"tasks"}'
    )
    one, two = connect(global_keyprefix="one:"), connect(global_keyprefix="two:")
    publish(one, "by the old binding", exchange="all")
    assert counts(db)[0] == 1
    Queue("tasks", Exchange("all", "fanout"))(one).declare()
    for connection in (one, two):
        publish(connection, "upgraded", exchange="all")
    assert (counts(db)[0], counts(db, "one:tasks")[0]) == (1, 1)
    assert TASKS(one).get(no_ack=True).payload == "by the old binding"


def test_a_site_stores_no_copy_of_its_bindings_and_skips_those_of_0_10_0(connect, db):
    broadcast = Queue("box", Exchange("all", "fanout"), auto_delete=True)
    consume(connect(global_keyprefix="one:"), broadcast, no_ack=True)
    assert db.count(prefix="celery-binding:{all}") == 0
    db.put(
        "celery-binding:{all}:two%3Abox:",
        '{"exchange":"all","exchange_type":"fanout","routing_key":"","queue":"two:box",'
        '"mailbox":{"binding_ttl":60.0,"message_ttl":60.0},"format":2,"topic":"","is_copy":true}',
    )
    publish(connect(), "of a site without a prefix", exchange="all")
    assert db.count(prefix="celery-mail:") == 0
