"""Messages of Celery that exceed one value. Most tests lower that limit."""

from functools import partial

import pytest
from kombu import Queue

from shardkv import DeadlineExceeded, Limits
from shardkv.contrib.celery import listeners, parts
from shardkv.contrib.celery.parts import MessageParts
from shardkv.contrib.clients import shared_client
from tests.shardkv.contrib.kombu_calls import COMMANDS, TASKS, as_of_old_publisher, consume, counts, publish
from tests.worlds.waiting import until

BODY = "".join(map(str, range(600)))


@pytest.fixture
def small_values(monkeypatch):
    monkeypatch.setattr(parts, "WHOLE_BYTES_MAX", 1000)
    monkeypatch.setattr(parts, "PART_BYTES", 1000)


def stored_parts(db):
    return db.count(prefix="celery-parts:")


@pytest.mark.usefixtures("small_values")
def test_the_parts_stay_as_long_as_their_job(connect, db):
    connection = connect()
    publish(connection, BODY)
    TASKS(connection).get().reject()
    assert TASKS(connection).get() is None
    MessageParts(db, "tasks").sweep()
    assert [ttl for _, _, ttl in db.scan(prefix="celery-parts:", with_ttl=True)] == [float("inf")] * 3
    db.queue("tasks").retry_dead()
    message = TASKS(connection).get()
    assert message.payload == BODY
    message.ack()
    until(lambda: db.count() == 0)
    publish(connection, BODY)
    assert (TASKS(connection).purge(), db.count()) == (1, 0)


@pytest.mark.usefixtures("small_values")
@pytest.mark.long
@pytest.mark.parametrize("dies", [True, False], ids=["dead", "frozen"])
def test_a_publisher_that_stops_half_way_leaves_nothing(connect, db, monkeypatch, dies):
    put_part = MessageParts._put_part

    def stop_at_second(self, reference, number, payload, ttl):
        if number == 1:
            self.sweep()
            assert stored_parts(db) == 2, "a publisher that is at work keeps its part"
            db.delete(self._upload_key(reference.id))  # as its TTL would
            if dies:
                raise KeyboardInterrupt
            self.sweep()
        put_part(self, reference, number, payload, ttl)

    monkeypatch.setattr(MessageParts, "_put_part", stop_at_second)
    connection = connect()
    with pytest.raises(KeyboardInterrupt if dies else DeadlineExceeded):
        publish(connection, BODY)
    assert stored_parts(db) and counts(db) == (0, 0, 0, 0)
    consume(connection, TASKS)
    until(lambda: stored_parts(db) == 0)


def test_a_put_checks_only_a_few_waiting_tasks_and_deletes_unused_parts(db, monkeypatch):
    def put():
        MessageParts(db, "tasks").put_job(b"large", is_marked=False, delay=0, priority=0)

    db.put_many({f"celery-parts:{{tasks}}:{id}:00000000": b"" for id in ("0", "g")})  # before and after all others
    put()
    assert stored_parts(db) == 1
    db.put_many({f"celery-parts:{{tasks}}:{number:02x}:00000000": b"" for number in range(256)})
    checked = []
    monkeypatch.setattr(MessageParts, "delete_if_unused", lambda _, id: checked.append(id))
    put()
    assert 0 < len(checked) < 10


@pytest.mark.usefixtures("small_values")
def test_mailboxes_and_topics_take_large_messages_whose_parts_expire(connect, db):
    connection = connect()
    for queue, route in [(COMMANDS, {"exchange": "celery.pidbox"}), (Queue("tasks", auto_delete=True), {})]:
        receive = consume(connection, queue, no_ack=True)
        publish(connection, BODY, **route)
        assert receive().payload == BODY
    assert [ttl < 1000 for _, _, ttl in db.scan(prefix="celery-parts:", with_ttl=True)] == [True] * 6


@pytest.mark.parametrize("whole_bytes_max", [1500, parts.WHOLE_BYTES_MAX])
def test_a_lower_limit_of_values_does_not_limit_messages(connect, monkeypatch, whole_bytes_max):
    limited = partial(shared_client, limits=Limits(value_bytes_max=1000))
    monkeypatch.setattr("shardkv.contrib.celery.transport.shared_client", limited)
    monkeypatch.setattr(parts, "WHOLE_BYTES_MAX", whole_bytes_max)
    connection = connect()
    publish(connection, BODY)
    assert TASKS(connection).get(no_ack=True).payload == BODY
    receive = consume(connection, COMMANDS, no_ack=True)
    publish(connection, BODY, exchange="celery.pidbox")
    assert receive().payload == BODY


def test_a_command_whose_parts_have_expired_is_logged(connect, db, caplog):
    receive = consume(connect(), COMMANDS, no_ack=True)
    listeners.publish(db, "celery.pidbox/", b'{"shardkv":2,"parts":{"id":"a1","count":2}}')
    publish(connect(), "next", exchange="celery.pidbox")
    assert (receive().payload, caplog.text.count("messages_missed")) == ("next", 1)


def test_format_1_of_the_parts_is_read_and_a_missing_part_makes_a_dead_letter(connect, db):
    message = as_of_old_publisher("whole")
    db.put_many({"celery-parts:{tasks}:b2:00000000": message[:9], "celery-parts:{tasks}:b2:00000001": message[9:]})
    for id in (b"a1", b"b2"):
        db.queue("tasks").put(b'{"shardkv":2,"parts":{"id":"%s","count":2}}' % id, unique=id.decode())
    assert TASKS(connect()).get().payload == "whole"
    until(db.queue("tasks").dead_letters)
    assert db.queue("tasks").dead_letters()[0].error == "A part of this large message was deleted."


@pytest.mark.long
def test_one_take_of_messages_on_both_sides_of_the_real_limit(connect, db):
    connection = connect()
    sizes = [12_000_000, 12_000_001, 12_000_002, 30_000_000]
    for size in sizes:
        publish(connection, "x" * size)
    assert stored_parts(db) == 10
    receive = consume(connection, TASKS, no_ack=True, prefetch_count=4)
    assert [len(receive().payload) for _ in sizes] == sizes
    until(lambda: db.count() == 0)
