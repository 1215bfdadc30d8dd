"""Django's interface of a task backend: it enqueues tasks, and reads their results."""

import secrets
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import cached_property
from typing import Any

from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.tasks import signals
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TASK_MIN_PRIORITY, Task, TaskError, TaskResult, TaskResultStatus
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.utils import timezone
from django.utils.json import normalize_json
from django.utils.module_loading import import_string

from shardkv import Queue
from shardkv.contrib.tasks.format import (
    RecordedError,
    TaskRecord,
    decode_record,
    encode_record,
    queue_name_of,
    result_key,
)
from shardkv.contrib.tasks.options import TaskOptions, to_task_options
from shardkv.errors import InvalidArgument

APP = "shardkv.contrib.tasks"
ID_LENGTH_MAX = 64
"""Django's limit for the id of a result."""


class ShardKVTaskBackend(BaseTaskBackend):
    """A backend for Django's tasks. Django creates one for each thread; they share one client.

    `OPTIONS` can have:

    - `location`: a URL or a list of routers. Default: as for `Client`.
    - `prefix`: the start of the names of queues and results. Give each site and each backend its own. Default:
      `"tasks"`.
    - `result_ttl`: seconds, or a `timedelta`, for which a result stays after its task became due, started or finished.
      A task that waits for longer still runs. Default: a week.
    - `timeout`: seconds that a call, such as `enqueue`, waits for the cluster before it raises an error. Default: 10.
    - `keyspace`, `user`, `password`, `ca_file`, `cluster_id`, `client_name`, `direct`, `connections_max`, `limits`: as
    for `Client`.

    Django's system checks report other or invalid options as `shardkv_tasks.E001`, and a missing app as
    `shardkv_tasks.W001`.

    Each of Django's queues is a shardkv queue, such as `tasks.default`. Arguments and return values are stored as JSON,
    and must together fit into one value of 16 MiB. With users, grant `write` on the prefixes `tasks:` and
    `queue:{tasks.`. Anyone with these rights can make your workers import any module, and run any task.

    The command `shardkv_worker` has these options:

    - `--backend NAME`: the backend in `TASKS`. Default: `default`.
    - `--queue NAME`: repeat it for several queues. The worker takes each task from the first that has one, so
      priorities apply within a queue. Default: all in `QUEUES`.
    - `--concurrency N`: the number of tasks at a time, each in a thread. Default: 1.
    - `--time-limit SECONDS`: fail a task after this long. Python cannot stop its thread, but its outcome is dropped.
      Default: no limit.
    - `--lease SECONDS`: the time after which the tasks of a dead worker return. A thread renews the leases, so raise it
      if one call of a task holds the GIL for 20 seconds. Default: 30.
    - `--grace SECONDS`: the time that running tasks get after SIGTERM or Ctrl-C, before they return to the queue.
      Default: 25.

    If a task raises an exception, its result is `FAILED` and has the traceback. If it exceeds the time limit, keeps
    killing its workers, or cannot be imported, it becomes a dead letter. Its result is then `FAILED` with a
    `RuntimeError`, until `shardkv queue retry` runs it again.

    In an outage, workers wait, and store their outcomes afterwards. If it outlasts their leases, running tasks may run
    again. Only one outcome is stored.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    @cached_property
    def _settings(self) -> TaskOptions:
        """Read late, so that `check` reports a mistake, instead of the import of a task."""
        return to_task_options(self.alias, self.options)

    def check(self, **_: Any) -> Iterator[Any]:
        try:
            to_task_options(self.alias, self.options)
            for name in self.queues:
                self._queue(name)
        except (ImproperlyConfigured, InvalidArgument) as error:
            yield checks.Error(str(error), id="shardkv_tasks.E001")
        if not apps.is_installed(APP):
            yield checks.Warning(
                f"The tasks of TASKS[{self.alias!r}] need the command shardkv_worker, which this project lacks.",
                hint=f"Add {APP!r} to INSTALLED_APPS.",
                id="shardkv_tasks.W001",
            )

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        self.validate_task(task)
        if find_task(task.module_path).func is not task.func:
            raise InvalidTask(f"A worker would find another task at {task.module_path}.")
        record = TaskRecord(
            id=secrets.token_hex(16),
            task=task.module_path,
            queue_name=task.queue_name,
            priority=int(task.priority),
            run_after=task.run_after,
            args=normalize_json(args),
            kwargs=normalize_json(kwargs),
            enqueued_at=timezone.now(),
        )
        data = encode_record(record)
        delay_s = 0.0 if task.run_after is None else max(task.run_after.timestamp() - time.time(), 0.0)
        settings = self._settings
        # The result comes first, or it could overwrite that of a fast worker.
        settings.db.put(result_key(settings.prefix, record.id), data, ttl=delay_s + settings.result_ttl_s)
        self._queue(task.queue_name).put(data, delay=delay_s, priority=record.priority - TASK_MIN_PRIORITY)
        result = self._to_result(record, task)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        settings = self._settings
        could_exist = str(result_id).isascii() and len(str(result_id)) <= ID_LENGTH_MAX  # it may come from a browser
        data = settings.db.get(result_key(settings.prefix, result_id)) if could_exist else None
        if data is None:
            raise TaskResultDoesNotExist(result_id)
        record = decode_record(data)
        if record.status == "RUNNING":
            self._follow_job(record)
        return self._to_result(record, self._task_of(record))

    def _follow_job(self, record: TaskRecord) -> None:
        """Correct a record whose worker could not store an outcome: it was stopped or killed, or ran out of time."""
        job = self._queue(record.queue_name).find(record.job_id or "")
        if job is None or job.state == "running":
            return
        if job.state != "dead":
            record.status = "READY"
            return
        record.status = "FAILED"
        record.errors.append(RecordedError("builtins.RuntimeError", job.error))
        died_at = datetime.fromtimestamp(job.since, UTC)
        record.finished_at = died_at if timezone.is_aware(record.enqueued_at) else timezone.make_naive(died_at)

    def _queue(self, name: str) -> Queue[bytes]:
        """Django's tasks have no retries. A job whose worker is stopped or dies returns without using its attempt."""
        return self._settings.db.queue(queue_name_of(self._settings.prefix, name), max_attempts=1, max_interruptions=10)

    def _task_of(self, record: TaskRecord) -> Any:
        return find_task(record.task).using(
            priority=record.priority, queue_name=record.queue_name, run_after=record.run_after, backend=self.alias
        )

    def _to_result(self, record: TaskRecord, task: Any) -> Any:
        result = TaskResult(
            task=task,
            id=record.id,
            status=TaskResultStatus(record.status),
            enqueued_at=record.enqueued_at,
            started_at=record.started_at,
            last_attempted_at=record.last_attempted_at,
            finished_at=record.finished_at,
            args=record.args,
            kwargs=record.kwargs,
            backend=self.alias,
            errors=[
                TaskError(exception_class_path=error.exception_class_path, traceback=error.traceback)
                for error in record.errors
            ],
            worker_ids=list(record.worker_ids),
        )
        object.__setattr__(result, "_return_value", record.return_value)  # Django offers no other way
        return result


def find_task(path: str) -> Any:
    """Return the task at a dotted path. Any other object is refused, so that a stored path cannot call it."""
    try:
        task = import_string(path)
    except ImportError as error:
        raise InvalidTask(f"Cannot import the task {path}: {error}") from error
    if not isinstance(task, Task):
        raise InvalidTask(f"{path} is not a task. Decorate the function with @task where it is defined.")
    return task
