"""Runs the task of a job, and stores its start and its outcome.

An exception of the task is an outcome. Any other failure, such as a task that this worker cannot import, makes the job
a dead letter, which an operator can retry.
"""

import logging
import os
import secrets
import socket
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from django.db import close_old_connections
from django.tasks import signals
from django.tasks.base import TaskContext
from django.utils import timezone
from django.utils.json import normalize_json

from shardkv import QueueJob
from shardkv.base.log_events import event
from shardkv.base.outages import OutagePolicy
from shardkv.base.retrying import retry
from shardkv.contrib.tasks.backend import ShardKVTaskBackend
from shardkv.contrib.tasks.format import RecordedError, TaskRecord, decode_record, encode_record, result_key
from shardkv.errors import BatchTooLarge, ConditionFailed, LeaseLost, ValueTooLarge
from shardkv.transactions.blocking import Transaction

log = logging.getLogger("shardkv.contrib.tasks")

TRACEBACK_CHARACTERS_MAX = 100_000
"""The message of an exception can have any size, and a failure must always fit into a value."""


class TaskRunner:
    """The handler of jobs in one worker process. Its threads share it."""

    def __init__(self, backend: ShardKVTaskBackend) -> None:
        self.worker_id = f"{socket.gethostname()[:40]}:{os.getpid()}:{secrets.token_hex(4)}"
        self._backend = backend
        self._settings = backend._settings
        self._db = self._settings.db

    def __call__(self, job: QueueJob[bytes]) -> None:
        record = self._start(job)
        if record is None:
            return
        close_old_connections()  # as around a request
        try:
            self._run(job, record, self._backend._task_of(record))
        finally:
            close_old_connections()

    def _start(self, job: QueueJob[bytes]) -> TaskRecord | None:
        """Record this attempt. Returns None if another worker has finished the task while this one was paused."""
        enqueued = decode_record(job.payload)
        key = result_key(self._settings.prefix, enqueued.id)
        written = None
        while True:
            stored, version = _through_outages(lambda: self._db.get(key, with_version=True)) or (None, 0)
            record = decode_record(stored or job.payload)
            if record.status in ("FAILED", "SUCCESSFUL"):
                return None
            if stored is not None and stored == written:  # only the reply was lost
                return record
            record.status = "RUNNING"
            record.job_id = job.id
            record.last_attempted_at = timezone.now()
            record.started_at = record.started_at or record.last_attempted_at
            record.worker_ids.append(self.worker_id)
            written = encode_record(record)
            with suppress(ConditionFailed):
                _through_outages(
                    partial(self._db.put, key, written, ttl=self._settings.result_ttl_s, if_version=version)
                )
                return record

    def _run(self, job: QueueJob[bytes], record: TaskRecord, task: Any) -> None:
        result = self._backend._to_result(record, task)
        signals.task_started.send_robust(type(self._backend), task_result=result)
        context = [TaskContext(task_result=result)] if task.takes_context else []
        try:
            record.return_value = normalize_json(task.call(*context, *result.args, **result.kwargs))
        except BaseException as error:  # noqa: BLE001 - as in Django's own backend, `sys.exit` fails only the task
            self._fail(job, record, task, error)
            return
        record.status = "SUCCESSFUL"
        try:
            self._finish(job, record, task)
        except (ValueTooLarge, BatchTooLarge) as error:
            self._fail(job, record, task, error)

    def _fail(self, job: QueueJob[bytes], record: TaskRecord, task: Any, error: BaseException) -> None:
        """Call it in an `except` block: Django's receiver of `task_finished` logs the exception in progress."""
        kind = type(error)
        text = "".join(traceback.format_exception(error))[:TRACEBACK_CHARACTERS_MAX]
        record.errors.append(RecordedError(f"{kind.__module__}.{kind.__qualname__}", text))
        record.status = "FAILED"
        record.return_value = None
        self._finish(job, record, task)

    def _finish(self, job: QueueJob[bytes], record: TaskRecord, task: Any) -> None:
        record.finished_at = timezone.now()
        key = result_key(self._settings.prefix, record.id)
        data = encode_record(record)

        def commit(tx: Transaction[bytes]) -> None:
            tx.queue(job.queue).finish(job)
            tx.put(key, data, ttl=self._settings.result_ttl_s)

        try:
            _through_outages(partial(self._db.transact, commit))
        except LeaseLost:
            if _through_outages(partial(self._db.get, key)) != data:  # or only the reply of the commit was lost
                log.warning(event("task_outcome_dropped", id=record.id, reason="The worker no longer holds the job."))
                return
        result = self._backend._to_result(record, task)
        signals.task_finished.send_robust(type(self._backend), task_result=result)


def _through_outages[Result](call: Callable[[], Result]) -> Result:
    return retry(call, OutagePolicy(), lambda error: log.warning(event("tasks_unavailable", error=error)))
