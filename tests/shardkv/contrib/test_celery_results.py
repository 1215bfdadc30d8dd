"""Celery's result backend, without workers."""

import math
import pickle
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import celery
import pytest
from celery import states
from celery.app.task import Context
from celery.exceptions import ChordError, TimeoutError

from shardkv import DeadlineExceeded, Limits, StorageError, TryAgain, UnsupportedFormat
from shardkv.contrib.celery import result_options
from shardkv.contrib.celery.chords import ChordProgress
from shardkv.contrib.celery.result_values import ResultValues
from shardkv.contrib.clients import shared_client
from tests.worlds.ports import free_port


@pytest.fixture
def world(new_world, url):
    return new_world(url, result_expires=1000)


@pytest.fixture
def sent(world, monkeypatch):
    """The arguments of the tasks that the app has sent."""
    found = []
    monkeypatch.setattr(world.app, "send_task", lambda name, args, *_, **__: found.append(args[0]))
    return found


def finish_part(world, index, result, state=states.SUCCESS):
    body = world.task("body", task_id="body-id")
    request = Context(id=f"part-{index}", group="group-id", group_index=index, chord=body)
    world.app.backend.on_chord_part_return(request, state, result)


def test_a_result_expires_and_a_success_is_final(world):
    backend = world.app.backend
    backend.mark_as_started("id")
    backend.mark_as_done("id", 1)
    backend.mark_as_failure("id", ValueError("a second run"))
    assert world.app.AsyncResult("id").get(timeout=0) == 1
    assert 900 < world.db.ttl("celery-task-meta-id") <= 1000
    world.app.AsyncResult("id").forget()
    assert world.app.AsyncResult("id").state == states.PENDING


def test_results_can_be_kept_forever(new_world, url):
    world = new_world(url, result_expires=None)
    pickle.loads(pickle.dumps(world.app.backend)).mark_as_done("other", 1)
    world.app.backend.mark_as_done("id", 1)
    assert (world.db.ttl("celery-task-meta-id"), world.db.exists("celery-task-meta-other")) == (math.inf, True)


def test_a_waiter_sees_progress_and_then_the_error(world):
    seen = []

    def on_message(meta):
        seen.append(meta["status"])
        world.app.backend.mark_as_failure("id", KeyError("lost"))

    world.app.backend.store_result("id", {"done": 1}, "PROGRESS")
    with pytest.raises(KeyError, match="lost"):
        world.app.AsyncResult("id").get(timeout=60, on_message=on_message)
    assert seen == ["PROGRESS", "FAILURE"]


def test_a_waiter_outlasts_an_outage_until_its_timeout(new_world, monkeypatch):
    monkeypatch.setattr("shardkv.contrib.celery.results.POLL_TIMEOUT_S", 0.01)
    world = new_world(f"shardkv://ann:secret@127.0.0.1:{free_port()}")
    with pytest.raises(TimeoutError, match="1 task not ready") as raised:
        world.app.AsyncResult("id").get(timeout=0.05)
    assert "router" in str(raised.value.__cause__)
    assert "secret" not in world.app.backend.as_uri()


def test_a_chord_counts_a_repeated_task_once(world, sent):
    finish_part(world, 2, "c")
    world.app.backend.set_chord_size("group-id", 3)
    finish_part(world, 0, "a")
    finish_part(world, 0, "again")
    assert sent == []
    finish_part(world, 1, "b")
    finish_part(world, 1, "again")
    assert sent == [["a", "b", "c"]]
    assert list(world.db.scan(keys_only=True)) == [b"celery-chord-{group-id}:sent"]


def test_tasks_that_end_together_send_the_body_once(world, sent):
    world.app.backend.set_chord_size("group-id", 7)
    world.app.backend.add_to_chord("group-id", None)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda index: finish_part(world, index % 8, index % 8), range(16)))
    assert sent == [list(range(8))]


def test_the_rerun_of_a_task_sends_the_body_that_its_dead_worker_did_not(world, sent, monkeypatch):
    world.app.backend.set_chord_size("group-id", 1)
    with monkeypatch.context() as dying:
        dying.setattr(ChordProgress, "send_if_complete", lambda *_: None)
        finish_part(world, 0, "a")
    finish_part(world, 0, "a")
    assert sent == [["a"]]


def test_a_chord_with_the_same_id_can_run_again(world, sent):
    for result in "ab":
        world.app.backend.apply_chord(("group-id", []), None)
        world.app.backend.set_chord_size("group-id", 1)
        finish_part(world, 0, result)
    assert sent == [["a"], ["b"]]


@pytest.mark.parametrize("cause", ["raised ValueError", "results expired"])
def test_a_failed_or_expired_part_fails_the_body(world, sent, cause):
    world.app.backend.set_chord_size("group-id", 2)
    finish_part(world, 0, ValueError("bad"), states.FAILURE)
    if "expired" in cause:
        world.db.delete("celery-chord-{group-id}:part:part-0:0")
    finish_part(world, 1, "b")
    with pytest.raises(ChordError, match=cause):
        world.app.AsyncResult("body-id").get(timeout=0)
    assert sent == []


def test_a_chord_in_format_1_continues(world, sent):
    rows = {"size": "1", "added": "1", "returned": "1", "part:part-1:1": '[1, "part-1", "SUCCESS", "b"]'}
    world.db.put_many({f"celery-chord-{{group-id}}:{name}": value for name, value in rows.items()})
    finish_part(world, 0, "a")
    assert sent == [["a", "b"]]


# Chords that take long


def test_each_task_of_a_chord_keeps_the_earlier_results_alive(world, sent):
    backend = world.app.backend
    backend.apply_chord(("group-id", []), None)
    backend.set_chord_size("group-id", 4)
    finish_part(world, 0, "a")
    first = "celery-chord-{group-id}:part:part-0:0"
    _, version = world.db.get(first, with_version=True)
    finish_part(world, 1, "b")
    assert world.db.get(first, with_version=True)[1] == version, "A renewal is not due yet."
    assert world.db.ttl(first) > 1000 + world.db.ttl("celery-chord-{group-id}:renewed")

    world.db.expire(first, 400)  # as if time had passed
    world.db.delete("celery-chord-{group-id}:renewed")
    finish_part(world, 2, "c")
    assert world.db.ttl(first) > 1000 + world.db.ttl("celery-chord-{group-id}:renewed")
    finish_part(world, 3, "d")
    assert sent == [["a", "b", "c", "d"]]
    assert list(world.db.scan(keys_only=True)) == [b"celery-chord-{group-id}:sent"]


def test_a_nested_chord_needs_no_result_that_may_have_expired(world, sent):
    results = [world.app.AsyncResult(f"part-{index}") for index in range(3)]
    world.app.backend.apply_chord(("group-id", [results[0], world.app.GroupResult("inner", results[1:])]), None)
    world.app.backend.set_chord_size("group-id", 3)
    for index in (2, 0, 1):
        finish_part(world, index, "abc"[index])
    assert sent == [["a", ["b", "c"]]]


# Results in pieces

LIMIT = 1000
LARGE = "é" * LIMIT


@pytest.fixture
def small_values(monkeypatch):
    """Give the backend clients with a low limit, so that a few kilobytes need pieces."""
    limited = partial(shared_client, limits=Limits(value_bytes_max=LIMIT))
    monkeypatch.setattr("shardkv.contrib.celery.results.shared_client", limited)


def pieces(world):
    return {key for key in world.db.scan(keys_only=True) if b"piece:" in key}


@pytest.mark.long
def test_results_and_parts_can_be_larger_than_a_value_and_a_frame(world, sent):
    sizes = {"a": 15_000_000, "b": 15_000_000, "c": 15_000_000, "d": 40_000_000}
    for name, size in sizes.items():
        world.app.backend.mark_as_done(name, name * size)
    assert world.db.get("celery-task-meta-a").startswith(b'{"status": "SUCCESS"'), "It is stored as plain JSON."
    results = world.app.ResultSet([world.app.AsyncResult(name) for name in sizes])
    assert list(map(len, results.get(timeout=60))) == list(sizes.values())
    world.app.backend.set_chord_size("group-id", 1)
    finish_part(world, 0, "x" * 40_000_000)
    assert [len(part) for (part,) in sent] == [40_000_000]


def test_pieces_expire_just_after_their_result_and_leave_with_it(small_values, world):
    backend = world.app.backend
    backend.store_result("id", LARGE, "PROGRESS")
    first = pieces(world)
    backend.store_result("id", LARGE * 2, "PROGRESS")
    assert first and not first & pieces(world)
    backend.store_result("id", "small", "PROGRESS")
    assert not pieces(world)

    backend.mark_as_done("id", LARGE)
    backend.mark_as_failure("id", ValueError(LARGE))
    assert world.app.AsyncResult("id").get(timeout=0) == world.app.AsyncResult("id").result == LARGE
    ttls = [world.db.ttl(key) for key in pieces(world)]
    assert world.db.ttl("celery-task-meta-id") <= min(ttls) <= max(ttls) <= 1000
    world.app.AsyncResult("id").forget()
    assert world.db.count() == 0


@pytest.mark.parametrize("later", ["mark_as_done", "forget"])
def test_the_pieces_of_a_dead_writer_do_not_stay_forever(small_values, new_world, url, monkeypatch, later):
    world = new_world(url, result_expires=None)
    upload = ResultValues.upload
    with monkeypatch.context() as dying, pytest.raises(SystemExit):
        dying.setattr(ResultValues, "upload", lambda *arguments: sys.exit(upload(*arguments)))
        world.app.backend.mark_as_done("id", LARGE)
    assert pieces(world) and world.app.AsyncResult("id").state == states.PENDING
    world.app.backend.forget("id") if later == "forget" else world.app.backend.mark_as_done("id", 1)
    assert not pieces(world)


@pytest.mark.parametrize(("rival", "outcome"), [("forget", LARGE), ("mark_as_done", LARGE * 2)], ids=["forget", "done"])
def test_a_write_during_an_upload_leaves_one_whole_result(small_values, world, monkeypatch, rival, outcome):
    upload = ResultValues.upload

    def upload_and_lose(*arguments):
        monkeypatch.setattr(ResultValues, "upload", upload)
        uploaded = upload(*arguments)
        world.app.backend.forget("id") if rival == "forget" else world.app.backend.mark_as_done("id", LARGE * 2)
        return uploaded

    monkeypatch.setattr(ResultValues, "upload", upload_and_lose)
    world.app.backend.mark_as_done("id", LARGE)
    assert world.app.AsyncResult("id").result == outcome
    assert len({key.split(b":")[-2] for key in pieces(world)}) == 1


def test_a_reader_follows_a_result_that_is_replaced_under_it(small_values, world):
    key = b"celery-task-meta-id"
    values = ResultValues(shared_client(world.url, limits=Limits(value_bytes_max=LIMIT)), "celery-task-meta-")
    values.put(key, b"a" * 2500, None)
    outdated = world.db.get(key)
    values.put(key, b"b" * 2500, None)
    assert values.expand(key, outdated) == b"b" * 2500
    world.db.delete(min(pieces(world)))
    assert values.get(key) is None


def test_a_chord_keeps_and_then_deletes_the_pieces_of_its_parts(small_values, world, sent):
    world.app.backend.set_chord_size("group-id", 3)
    finish_part(world, 0, LARGE)
    stored = pieces(world)
    finish_part(world, 0, LARGE)
    assert pieces(world) == stored
    world.db.expire(min(stored), 400)
    world.db.delete("celery-chord-{group-id}:renewed")
    finish_part(world, 1, "b")
    assert world.db.ttl(min(stored)) > 1000
    finish_part(world, 2, "c")
    finish_part(world, 2, LARGE)
    assert sent == [[LARGE, "b", "c"]]
    assert list(world.db.scan(keys_only=True)) == [b"celery-chord-{group-id}:sent"]


def test_pieces_in_format_1_are_read(world):
    """Never change these bytes: they are what running sites have stored."""
    world.db.put_many(
        {
            "celery-task-meta-id": b'\x00shardkv-pieces\x00{"format":1,"token":"00ff","count":2}',
            "celery-task-meta-piece:{95d4bae6d3ef76f0}:00ff:0": '{"status": "SUCCESS", ',
            "celery-task-meta-piece:{95d4bae6d3ef76f0}:00ff:1": '"result": 7}',
            "celery-task-meta-later": b'\x00shardkv-pieces\x00{"format":2}',
        }
    )
    assert world.app.AsyncResult("id").get(timeout=0) == 7
    with pytest.raises(UnsupportedFormat, match="format 2"):
        world.app.AsyncResult("later").get(timeout=0)


# Options


def test_a_global_keyprefix_separates_sites_with_celerys_usual_keys(small_values, new_world, url, monkeypatch):
    world = new_world(url, result_backend_transport_options={"global_keyprefix": "shop"})
    sent = []
    monkeypatch.setattr(world.app, "send_task", lambda name, args, *_, **__: sent.append(args[0]))
    rows = {"size": "2", "returned": "1", "part:part-1:1": '[1, "part-1", "SUCCESS", "b"]'}
    world.db.put_many({f"shop_celery-chord-{{group-id}}:{name}": value for name, value in rows.items()})
    world.db.put("shop_celery-task-meta-old", '{"status": "SUCCESS", "result": 7}')
    finish_part(world, 0, "a")
    world.app.backend.mark_as_done("new", LARGE)
    assert (sent, world.app.AsyncResult("old").result) == ([["a", "b"]], 7)
    assert world.db.count() == world.db.count(prefix="shop_celery")
    assert new_world(url).app.AsyncResult("new").state == states.PENDING


def test_an_unordered_chord_has_its_results_in_the_order_of_their_return(world, sent):
    world.app.conf.result_backend_transport_options = {"result_chord_ordered": False}
    world.app.backend.set_chord_size("group-id", 3)
    for index in (2, 0, 1):
        world.db.delete("celery-chord-{group-id}:renewed")
        finish_part(world, index, index)
    assert sent == [[2, 0, 1]]


def test_each_option_without_effect_gets_one_warning(new_world, url, caplog):
    result_options._warn_once.cache_clear()
    assert new_world(url).app.backend and not caplog.records
    options = {"master_name": "m", "typo": 1, "global_keyprefix": "a", "retry_policy": {"timeout": 5, "max_retries": 1}}
    for _ in range(2):
        assert new_world(url, result_backend_transport_options=options, redis_password="secret").app.backend
    warned = [re.search(r"option=(\S+)", line)[1].rpartition("options.")[2] for line in caplog.messages]
    assert warned == ["master_name", "typo", "retry_policy.max_retries", "redis_password"]
    assert "secret" not in caplog.text


def test_every_option_of_the_redis_backend_is_known():
    source = Path(celery.__file__).with_name("backends").joinpath("redis.py").read_text()
    settings = set(re.findall(r"""_get\(['"](redis_\w+)""", source))
    options = set(re.findall(r"""transport_options(?:\.get\(\s*|\[)['"](\w+)""", source))
    assert settings and settings <= result_options.ADVICE_FOR_SETTINGS.keys()
    assert options and options <= {*result_options.HONORED, *result_options.ADVICE_FOR_OPTIONS}


@pytest.mark.parametrize("options", [{}, {"retry_policy": {"timeout": 0.01}}], ids=["default", "retry_policy"])
def test_sending_a_chord_does_not_wait_as_long_as_a_worker(new_world, monkeypatch, options):
    monkeypatch.setattr("shardkv.contrib.celery.results.DEFAULT_TIMEOUT_S", 3600)
    monkeypatch.setattr("shardkv.contrib.celery.results.SENDING_TIMEOUT_S", 3600 if options else 0.01)
    world = new_world(f"shardkv://127.0.0.1:{free_port()}", result_backend_transport_options=options)
    with pytest.raises(TryAgain):
        world.app.backend.apply_chord(("group-id", []), None)
    with pytest.raises(TryAgain):
        world.app.backend.set_chord_size("group-id", 1)


def test_a_read_waits_for_the_whole_timeout(world):
    assert world.app.backend._db._timeout_s == 30


def test_a_waiter_gets_results_that_take_long_to_read(world, monkeypatch):
    backend = world.app.backend
    backend.mark_as_done("id", 1)
    get_many = backend._db.get_many

    def slow_get_many(keys, timeout):
        if timeout < 10:
            raise DeadlineExceeded("The answer is still on its way.")
        return get_many(keys)

    monkeypatch.setattr(backend._db, "get_many", slow_get_many)
    assert world.app.AsyncResult("id").get(timeout=15) == 1


def test_a_worker_may_store_a_result_again_after_blocked_writes(world):
    assert world.app.backend.exception_safe_to_retry(StorageError("Writes are blocked."))
    assert not world.app.backend.exception_safe_to_retry(UnsupportedFormat("Too new."))
