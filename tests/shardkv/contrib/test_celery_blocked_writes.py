"""Celery's broker while a node blocks writes, because its flushes fail."""

import pytest
from kombu import Exchange, Queue

from shardkv import Client, StorageError, UnsupportedFormat
from shardkv.contrib.celery import consumers, listeners
from shardkv.contrib.celery.routes import BindingTable
from shardkv.queues.blocking.queue import Queue as StoredQueue
from tests.shardkv.contrib.blocked_writes import fail_once
from tests.shardkv.contrib.kombu_calls import COMMANDS, TASKS, consume, counts, publish
from tests.worlds.waiting import until

MAIL = Queue("mail", Exchange("news", "fanout"), auto_delete=True, durable=False)


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr("shardkv.base.outages.PAUSE_MAX_S", 0)


def test_a_consumer_takes_and_acknowledges_once_writes_resume(connect, db, monkeypatch):
    connection = connect()
    publish(connection, "task")
    failures = fail_once(monkeypatch, consumers, "take_first"), fail_once(monkeypatch, StoredQueue, "finish_many")
    consume(connection, TASKS, prefetch_count=1)().ack()
    until(lambda: counts(db) == (0, 0, 0, 0))
    assert all(failures)


def test_a_format_that_is_too_new_still_ends_a_consumer(connect, monkeypatch):
    connection = connect()
    fail_once(monkeypatch, consumers, "take_first", UnsupportedFormat("Too new."))
    with pytest.raises(UnsupportedFormat) as raised:
        consume(connection, TASKS)()
    assert not isinstance(raised.value, connection.recoverable_connection_errors)


def test_a_mailbox_is_read_once_writes_resume(connect, monkeypatch):
    failure = fail_once(monkeypatch, Client, "pop")
    receive = consume(connect(), MAIL, no_ack=True)
    publish(connect(), "letter", "", exchange="news")
    assert receive().payload == "letter"
    assert failure


def test_a_listener_outlasts_a_failed_renewal(connect, monkeypatch):
    monkeypatch.setattr("shardkv.contrib.celery.routes.BINDING_TTL_MIN_S", 0.3)
    failure = fail_once(monkeypatch, listeners.TopicListener, "_renew_or_expire")
    receive = consume(connect(), COMMANDS, no_ack=True)
    until(lambda: failure)
    publish(connect(), "ping", "", exchange="celery.pidbox")
    assert receive().payload == "ping"


def test_kombu_retries_a_publish(connect, db, monkeypatch):
    failure = fail_once(monkeypatch, StoredQueue, "put")
    publish(connect(), "task", retry=True, retry_policy={"interval_start": 0})
    assert failure and counts(db) == (1, 0, 0, 0)


@pytest.mark.parametrize("queue", [MAIL, COMMANDS], ids=["mailbox", "listener"])
def test_a_failed_binding_makes_a_worker_connect_again(connect, monkeypatch, queue):
    connection = connect()
    fail_once(monkeypatch, BindingTable, "add")
    with pytest.raises(StorageError) as raised:
        queue(connection).declare()
    assert isinstance(raised.value, connection.connection_errors)
