"""The backend for Django's tasks framework. Only the long tests start workers."""

import itertools
import math
import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager
from datetime import timedelta
from importlib import import_module

import pytest
from asgiref.sync import sync_to_async
from django.apps import apps as installed
from django.conf import UserSettingsHolder, global_settings, settings
from django.core.management import CommandError, call_command
from django.tasks import signals, task_backends
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.test import override_settings
from django.utils import timezone

from shardkv import Client, Limits, OutcomeUnknown, UnsupportedFormat
from shardkv.contrib.tasks.format import decode_record
from shardkv.contrib.tasks.runner import TaskRunner
from tests.shardkv.contrib.blocked_writes import fail_once
from tests.worlds.documents import section_of
from tests.worlds.waiting import until

BACKEND = "shardkv.contrib.tasks.ShardKVTaskBackend"
_numbers = itertools.count()


@pytest.fixture(scope="module")
def url(shared_cluster):
    return f"shardkv://{shared_cluster.address}/{shared_cluster.either_keyspace(shards=2)}"


@pytest.fixture
def db(url):
    with Client(url, timeout=60) as client:
        yield client


@pytest.fixture
def prefix():
    return f"site{next(_numbers)}"


@pytest.fixture(scope="module", autouse=True)
def django_settings():
    """Configure Django only for this file. `django.setup()` would also reset the logging of the process."""
    earlier = settings._wrapped
    settings._wrapped = UserSettingsHolder(global_settings)
    installed.populate([])
    yield
    settings._wrapped = earlier


@contextmanager
def configured(apps=("shardkv.contrib.tasks",), **params):
    with override_settings(TASKS={"default": {"BACKEND": BACKEND, **params}}, INSTALLED_APPS=apps, USE_TZ=True):
        yield task_backends["default"]


@pytest.fixture
def backend(url, prefix):
    options = {"location": url, "prefix": prefix, "timeout": 60, "result_ttl": timedelta(seconds=1000)}
    with configured(QUEUES=["default", "mail"], OPTIONS=options | {"limits": Limits(value_bytes_max=150_000)}) as found:
        yield found


@pytest.fixture
def tasks(backend):
    return import_module("tests.shardkv.contrib.django_tasks_app")


def run_next(backend, queue="default"):
    job = backend._queue(queue).take()
    TaskRunner(backend)(job)
    return job


def test_a_task_goes_through_its_states_and_signals(backend, tasks, db, prefix):
    seen = []

    def receiver(task_result, **_):
        seen.append((task_result.status, backend.get_result(task_result.id).status))

    for name in ("task_enqueued", "task_started", "task_finished"):
        getattr(signals, name).connect(receiver)
    result = tasks.echo.using(queue_name="mail").enqueue((1, 2**70), math.inf, "\ud800", to=b"ann")
    run_next(backend, "mail")
    result.refresh()
    assert seen == [(status, status) for status in ("READY", "RUNNING", "SUCCESSFUL")]
    assert result.return_value == [[[1, 2**70], math.inf, "\ud800"], {"to": "ann"}]
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
    assert (tasks.echo.get_result(result.id).task.queue_name, result.attempts) == ("mail", 1)
    assert 900 < db.ttl(f"{prefix}:result:{result.id}") <= 1000
    assert backend._queue("mail").counts().running == 0


def test_priorities_and_run_after_decide_the_order(backend, tasks, db, prefix):
    tomorrow = timezone.now() + timedelta(days=1)
    later = tasks.echo.using(priority=100, run_after=tomorrow).enqueue()
    tasks.echo.using(priority=-100).enqueue()
    tasks.echo.using(run_after=tomorrow - timedelta(days=2)).enqueue()
    tasks.echo.using(priority=100).enqueue()
    assert [decode_record(job.payload).priority for job in backend._queue("default").take_many(9)] == [100, 0, -100]
    assert backend.get_result(later.id).task.run_after == tomorrow
    assert db.ttl(f"{prefix}:result:{later.id}") > 86_400


async def test_a_coroutine_is_enqueued_and_read_from_an_event_loop(backend, tasks):
    result = await tasks.attempt.aenqueue()
    await sync_to_async(run_next)(backend)
    assert (await tasks.attempt.aget_result(result.id)).return_value == 1


@pytest.mark.parametrize(
    ("how", "kind"),
    [
        ("raise", "ZeroDivisionError"),
        ("exit", "SystemExit"),
        ("unserializable", "TypeError"),
        ("huge", "ValueTooLarge"),
    ],
)
def test_a_failure_is_a_result_and_is_not_retried(backend, tasks, how, kind):
    result = tasks.fail.enqueue(how)
    job = run_next(backend)
    result.refresh()
    assert (result.status, [error.exception_class.__name__ for error in result.errors]) == ("FAILED", [kind])
    assert kind in result.errors[0].traceback
    assert backend._queue("default").find(job.id) is None


def test_a_task_that_runs_twice_has_the_outcome_of_the_worker_that_holds_it(backend, tasks, caplog):
    result = tasks.call_back.enqueue()
    job = backend._queue("default").take()

    def lose_the_job():
        job.release()
        assert backend.get_result(result.id).status == "READY"
        run_next(backend)
        return "first"

    tasks.during_call[:] = [lambda: "second", lose_the_job]
    TaskRunner(backend)(job)
    TaskRunner(backend)(job)  # as a worker that was paused before the start
    result.refresh()
    assert (result.return_value, result.attempts) == ("second", 2)
    assert "task_outcome_dropped" in caplog.text


def test_a_dead_letter_is_a_failure_until_it_is_retried(backend, tasks):
    result = tasks.call_back.enqueue()
    job = backend._queue("default").take()
    tasks.during_call[:] = [lambda: "retried", lambda: job.fail("too slow")]
    TaskRunner(backend)(job)
    result.refresh()
    assert (result.status, result.errors[0].exception_class) == ("FAILED", RuntimeError)
    assert "too slow" in result.errors[0].traceback and result.finished_at
    backend._queue("default").retry_dead()
    run_next(backend)
    result.refresh()
    assert (result.return_value, result.errors) == ("retried", [])


def test_lost_replies_repeat_neither_an_attempt_nor_a_signal(backend, tasks, monkeypatch):
    def lose_first_reply(name):
        call = getattr(Client, name)

        def applied_without_reply(*args, **kwargs):
            monkeypatch.setattr(Client, name, call)
            call(*args, **kwargs)
            raise OutcomeUnknown("The reply was lost.")

        monkeypatch.setattr(Client, name, applied_without_reply)

    def receiver(task_result, **_):
        finished.append(task_result.id)

    finished = []
    signals.task_finished.connect(receiver)
    result = tasks.attempt.enqueue()
    job = backend._queue("default").take()
    monkeypatch.setattr("shardkv.base.outages.PAUSE_MAX_S", 0)
    lose_first_reply("put")
    lose_first_reply("transact")
    TaskRunner(backend)(job)
    assert (backend.get_result(result.id).return_value, finished) == (1, [result.id])


def test_a_task_starts_and_keeps_its_outcome_although_writes_are_blocked(backend, tasks, monkeypatch):
    result = tasks.attempt.enqueue()
    job = backend._queue("default").take()
    monkeypatch.setattr("shardkv.base.outages.PAUSE_MAX_S", 0)
    failures = [fail_once(monkeypatch, Client, name) for name in ("put", "transact")]
    TaskRunner(backend)(job)
    assert all(failures) and backend.get_result(result.id).return_value == 1


def test_a_task_runs_although_its_result_has_expired(backend, tasks, db, prefix):
    result = tasks.attempt.enqueue()
    db.delete(f"{prefix}:result:{result.id}")
    for missing in (result.id, "x" * 100_000, "\ud800", 7):
        with pytest.raises(TaskResultDoesNotExist):
            backend.get_result(missing)
    run_next(backend)
    assert backend.get_result(result.id).return_value == 1


GOLDEN = (
    b'{"format":1,"id":"old","task":"tests.shardkv.contrib.django_tasks_app.echo","queue_name":"default","priority":-3,'
    b'"run_after":null,"args":[1],"kwargs":{"to":"ann"},"enqueued_at":"2026-01-02T03:04:05Z","status":"READY",'
    b'"job_id":null,"started_at":null,"last_attempted_at":null,"finished_at":null,"worker_ids":[],"errors":[],'
    b'"return_value":null}'
)
"""Never change these bytes: they are what running sites have stored."""


def test_format_1_is_read(backend, tasks, db, prefix):
    db.put(f"{prefix}:result:old", GOLDEN)
    db.put(f"{prefix}:result:later", '{"format":2}')
    db.queue(f"{prefix}.default").put(GOLDEN, priority=97)
    assert (backend.get_result("old").status, backend.get_result("old").task.priority) == ("READY", -3)
    run_next(backend)
    assert backend.get_result("old").return_value == [[1], {"to": "ann"}]
    with pytest.raises(UnsupportedFormat):
        backend.get_result("later")


def test_only_tasks_are_enqueued_and_called(backend, tasks):
    with pytest.raises(InvalidTask, match="Decorate the function"):
        tasks.task(tasks.undecorated).enqueue()
    backend._queue("default").put(GOLDEN.replace(b"echo", b"undecorated"))
    with pytest.raises(InvalidTask, match="is not a task"):
        run_next(backend)


@pytest.mark.parametrize(
    "options", [{"hosts": []}, {"prefix": ""}, {"result_ttl": None}, {"location": "redis://host"}, {"timeout": -1}]
)
def test_the_checks_name_an_invalid_option(options):
    with configured(OPTIONS=options) as backend:
        (error,) = backend.check()
    assert error.id == "shardkv_tasks.E001" and "TASKS['default']['OPTIONS']" in error.msg


def test_the_checks_miss_the_app():
    with configured(apps=[]) as backend:
        assert [problem.id for problem in backend.check()] == ["shardkv_tasks.W001"]


@pytest.mark.parametrize(
    ("words", "message"), [("--queue=typo", "lacks 'typo'"), ("--backend=typo", "typo"), ("--concurrency=0", "concurr")]
)
def test_the_worker_refuses_wrong_arguments(backend, words, message):
    with pytest.raises(CommandError, match=message):
        call_command("shardkv_worker", words, verbosity=0)


# Real workers

WAITING_TASK = """
import os, shardkv, time

@task(takes_context=True)
def hang(context, attempts):
    shardkv.Client(os.environ["TEST_URL"], timeout=60).incr(f"runs:{context.task_result.id}")
    if context.attempt <= attempts:
        time.sleep(600)
    return context.attempt
"""


@pytest.fixture
def project(tmp_path, url):
    """Save the files of the manual. Returns a function that starts a management command there."""
    page = section_of("web-applications.md", "Django's tasks")
    page = page.replace("shardkv://127.0.0.1:7400", url)
    files = dict(re.findall(r"(?ms)^```python\n# (\w+\.py)\n(.*?)^```", page))
    (tmp_path / "settings.py").write_text(f"INSTALLED_APPS = []\n{files['settings.py']}")
    (tmp_path / "sums.py").write_text(files["sums.py"] + WAITING_TASK)
    (tmp_path / "page.md").write_text(page)
    env = os.environ | {"DJANGO_SETTINGS_MODULE": "settings", "TEST_URL": url}
    processes = []

    def start(*words):
        command = [sys.executable, "-m", "django", *words]
        processes.append(subprocess.Popen(command, cwd=tmp_path, env=env, stdout=subprocess.PIPE, text=True))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.communicate()


def printed(project, code):
    return project("shell", "-v0", "-c", code).communicate(timeout=200)[0].strip()


@pytest.mark.long
def test_the_manual_shows_what_happens(project):
    worker = project("shardkv_worker")
    outcome = printed(project, "import doctest; print(doctest.testfile('page.md', module_relative=False))")
    assert outcome == "TestResults(failed=0, attempted=5)"
    worker.terminate()
    assert "serves default" in worker.communicate(timeout=60)[0] and worker.returncode == 0


@pytest.mark.long
def test_a_task_outlasts_a_killed_and_a_stopped_worker_but_not_its_time_limit(project, db):
    result_id = printed(project, "import sums; print(sums.hang.enqueue(3).id)")
    show = f"import sums; result = sums.hang.get_result({result_id!r}); print(result.status, result.attempts)"
    for run, number in enumerate([signal.SIGKILL, signal.SIGINT], 1):
        worker = project("shardkv_worker", "--lease=3", "--grace=0")
        until(lambda run=run: db.get(f"runs:{result_id}") == b"%d" % run, timeout_s=120)
        worker.send_signal(number)
        assert worker.wait(60) == (0 if number == signal.SIGINT else -number)
    project("shardkv_worker", "--time-limit=3", "--concurrency=2")
    queue = db.queue("tasks.default")
    until(lambda: queue.counts().dead, timeout_s=120)
    assert printed(project, show) == "FAILED 3"
    queue.retry_dead()
    until(lambda: b"SUCCESSFUL" in db.get(f"tasks:result:{result_id}"), timeout_s=120)
