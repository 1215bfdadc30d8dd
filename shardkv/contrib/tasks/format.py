"""What the backend stores. Pure.

Stored format 1:

    the queue PREFIX.QUEUE_NAME   a job for each task, with a `TaskRecord` and the task's priority plus 100
    PREFIX:result:ID              the latest `TaskRecord` of the task

Both are JSON. The job has all that a worker needs, so the second key can always have a TTL: a job that is cancelled or
purged leaves nothing behind.
"""

import json
from datetime import datetime
from typing import Any, Literal

import msgspec

from shardkv.errors import UnsupportedFormat

FORMAT = 1


class RecordedError(msgspec.Struct, frozen=True):
    exception_class_path: str
    traceback: str


class TaskRecord(msgspec.Struct, kw_only=True):
    """The fields of Django's `TaskResult` and of its task."""

    format: int = FORMAT
    id: str
    task: str
    """The dotted path of the task."""
    queue_name: str
    priority: int
    run_after: datetime | None
    args: list[Any]
    kwargs: dict[str, Any]
    enqueued_at: datetime
    status: Literal["READY", "RUNNING", "FAILED", "SUCCESSFUL"] = "READY"
    job_id: str | None = None
    """Set when a worker starts it."""
    started_at: datetime | None = None
    last_attempted_at: datetime | None = None
    finished_at: datetime | None = None
    worker_ids: list[str] = []
    errors: list[RecordedError] = []
    return_value: Any = None


def queue_name_of(prefix: str, name: str) -> str:
    return f"{prefix}.{name}"


def result_key(prefix: str, result_id: str) -> str:
    return f"{prefix}:result:{result_id}"


def encode_record(record: TaskRecord) -> bytes:
    """Use Python's JSON, as Django does. Unlike msgspec's, it keeps NaN and lone surrogates."""
    return json.dumps(msgspec.to_builtins(record), separators=(",", ":")).encode()


def decode_record(data: bytes) -> TaskRecord:
    fields = json.loads(data)
    if fields["format"] != FORMAT:
        raise UnsupportedFormat(
            f"A task has format {fields['format']!r}, but this release reads only format {FORMAT}.",
            hint="Upgrade shardkv in this program.",
        )
    return msgspec.convert(fields, TaskRecord)
