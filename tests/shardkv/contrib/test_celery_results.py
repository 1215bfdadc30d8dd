"""Celery's result backend, without workers."""

import math
import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import states
from celery.app.task import Context
from celery.exceptions import ChordError, TimeoutError

from shardkv.contrib.celery.chords import ChordProgress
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
