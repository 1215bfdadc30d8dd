"""Celery's commands, replies and events, through kombu and without workers."""

import pytest
from kombu import Exchange, Queue
from kombu.pidbox import Mailbox

from shardkv import Admin
from shardkv.contrib.celery import listeners
from tests.shardkv.contrib.kombu_calls import COMMANDS, WAIT_S, as_of_old_publisher, consume, publish
from tests.worlds.waiting import until

EVENTS = Exchange("celeryev", "topic")


def events(name, routing_key="#"):
    return Queue(f"celeryev.{name}", EVENTS, routing_key, auto_delete=True, durable=False, message_ttl=5)


def test_workers_of_one_name_get_all_commands_since_their_start(connect, db):
    publisher = connect()
    first = consume(connect(), COMMANDS, no_ack=True)
    publish(publisher, "shutdown", "", exchange="celery.pidbox")
    second = consume(connect(), COMMANDS, no_ack=True)
    db.delete_range(prefix="celery-binding:")  # as if the workers had been stalled
    publish(publisher, "revoke", "", exchange="celery.pidbox")
    assert [first().payload for _ in range(2)] == ["shutdown", "revoke"]
    assert second().payload == "revoke"


def test_a_reply_that_precedes_its_consumer_arrives_and_no_key_stays(connect, db):
    connection = connect()
    replies = Mailbox("celery").get_reply_queue()(connection)
    replies.declare()
    publish(connect(), "other", "other", exchange="reply.celery.pidbox")
    publish(connect(), "pong", replies.routing_key, exchange="reply.celery.pidbox")
    assert consume(connection, replies, no_ack=True)().payload == "pong"
    replies.delete()
    until(lambda: db.count() == 0)


def test_a_slow_monitor_gets_each_matching_event_once_and_in_order(connect, db, monkeypatch):
    monkeypatch.setattr(listeners, "BUFFERED_MAX", 2)
    publisher, declarer = connect(), connect()
    events("all")(declarer).declare()
    both = events("both", "task.#")(connect())
    both.declare()
    both.bind_to(EVENTS, "#")
    for number in range(6):
        publish(publisher, number, "task.sent" if number % 2 else "worker.online", exchange="celeryev")
    assert db.count(prefix="celery-mail:{celeryev.all") == 0
    receive = consume(connect(), events("all"), no_ack=True)  # as Celery's receiver does, on another connection
    assert [receive().payload for _ in range(6)] == list(range(6))
    receive = consume(both.channel.connection.client, both, no_ack=True)
    assert sorted(receive().payload for _ in range(6)) == list(range(6))
    assert both.get() is None


def test_a_listener_without_a_consumer_expires_and_a_consumer_revives_it(connect, db, monkeypatch):
    monkeypatch.setattr("shardkv.contrib.celery.routes.BINDING_TTL_MIN_S", 0.2)
    connection = connect()
    COMMANDS(connection).declare()
    until(lambda: connection.transport.listener(COMMANDS.name)._watches is None)
    receive = consume(connection, COMMANDS, no_ack=True, auto_declare=False)
    db.delete_range(prefix="celery-binding:")
    until(lambda: db.count(prefix="celery-binding:") == 1)
    publish(connection, "ping", "", exchange="celery.pidbox")
    assert receive().payload == "ping"


def test_the_binding_of_a_monitor_lasts_as_long_as_it_may_fall_behind(connect, db):
    queue = Queue("celeryev.patient", EVENTS, "#", auto_delete=True, durable=False, message_ttl=600)
    consume(connect(), queue, no_ack=True)
    [(_, _, ttl)] = db.scan(prefix="celery-binding:{celeryev}:", with_ttl=True)
    assert 600 < ttl <= 620


@pytest.mark.parametrize("name", ["celeryev.stalled", "broadcast"])
def test_a_consumer_whose_binding_has_expired_logs_the_gap(connect, db, monkeypatch, caplog, name):
    monkeypatch.setattr("shardkv.contrib.celery.routes.BINDING_TTL_MIN_S", 0.6)
    exchange = Exchange(name.partition(".")[0], "topic")
    consume(connect(), Queue(name, exchange, "#", auto_delete=True, durable=False), no_ack=True)
    db.delete_range(prefix="celery-binding:")  # as if its process had been frozen
    until(lambda: db.count(prefix=f"celery-binding:{{{exchange.name}}}:"))
    assert "messages_missed" in caplog.text


def test_format_1_of_the_topics_and_format_2_of_the_bindings(connect, db):
    receive = consume(connect(), events("golden"), no_ack=True)
    message = as_of_old_publisher("stored")
    db.put("celery-topic:{celeryev/#}:message", b'[1,["bytes"],[%d]]\n%s' % (len(message), message))
    assert receive().payload == "stored"
    db.put(
        "celery-binding:{other}:box:",
        '{"exchange":"other","exchange_type":"fanout","routing_key":"","queue":"box",'
        '"mailbox":{"binding_ttl":60.0,"message_ttl":60.0},"format":2,"topic":"celeryev/#","is_copy":false}',
    )
    publish(connect(), "routed", exchange="other")
    assert receive().payload == "routed"


@pytest.mark.long
def test_a_monitor_logs_a_gap_and_continues(connect, shared_cluster, caplog):
    connection = connect()
    receive = consume(connection, events("gap"), no_ack=True)
    with Admin(shared_cluster.address, timeout=WAIT_S) as admin:
        admin.free_history(None, keyspace=connection.transport.db.keyspace)
    until(lambda: caplog.text.count("messages_missed") == 2, timeout_s=WAIT_S)  # of the topic and the mailbox
    publish(connection, "next", "task.sent", exchange="celeryev")
    assert receive().payload == "next"
