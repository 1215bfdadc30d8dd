"""How `shardkv queue` shows jobs and dead letters: as fields of JSON, as a row of a table, and in full."""

from datetime import UTC, datetime
from typing import Any

from shardkv.base.units import printable_value
from shardkv.cli.options import as_fields, printable
lazy from shardkv.queues.payloads import StoredPayload
lazy from shardkv.queues.reports import DeadLetter, JobInfo

CELL_LENGTH_MAX = 60


def _utc(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def payload_as_fields(payload: StoredPayload) -> dict[str, Any]:
    """The payload is its stored text, since only the program may know its codec."""
    value = {} if payload.data is None else as_fields(b"", payload.data)
    fields = {name.replace("value", "payload"): text for name, text in value.items() if name != "key"}
    return {"payload_kind": payload.kind} | fields


def _cell(data: bytes) -> str:
    text = printable_value(data[: 4 * CELL_LENGTH_MAX + 1])
    return text if len(text) <= CELL_LENGTH_MAX else text[: CELL_LENGTH_MAX - 3] + "..."


def _error_cell(error: str) -> str:
    return _cell(error.partition("\n")[0].encode())


def _error_in_full(error: str) -> str:
    return "\n          ".join(printable_value(line.encode()) for line in error.split("\n"))


def job_as_fields(job: JobInfo) -> dict[str, Any]:
    return {
        "id": job.id,
        "state": job.state,
        "since": _utc(job.since),
        "priority": job.priority,
        "attempts": job.attempts,
        "unique": job.unique,
        "error": job.error,
    }


def job_as_row(job: JobInfo) -> tuple[str, ...]:
    unique = _cell((job.unique or "").encode())
    return job.id, _utc(job.since), str(job.priority), str(job.attempts), unique, _error_cell(job.error)


def job_in_full(job: JobInfo, payload: StoredPayload) -> str:
    lines = [
        f"id        {job.id}",
        f"state     {job.state}",
        f"since     {_utc(job.since)}",
        f"priority  {job.priority}",
        f"attempts  {job.attempts}",
    ]
    if job.unique:
        lines.append(f"unique    {printable(job.unique.encode())}")
    lines.append(f"payload   {printable_value(payload.data or b'')}")
    if job.error:
        lines.append(f"error     {_error_in_full(job.error)}")
    return "\n".join(lines)


def letter_as_fields(letter: DeadLetter) -> dict[str, Any]:
    fields = {"id": letter.id, "died_at": _utc(letter.died_at), "attempts": letter.attempts, "error": letter.error}
    return fields | payload_as_fields(letter._payload)


def letter_as_row(letter: DeadLetter) -> tuple[str, ...]:
    payload = _cell(letter._payload.data or b"")
    return letter.id, _utc(letter.died_at), str(letter.attempts), payload, _error_cell(letter.error)


def letter_in_full(letter: DeadLetter) -> str:
    return "\n".join(
        [
            f"id        {letter.id}",
            f"died      {_utc(letter.died_at)}",
            f"attempts  {letter.attempts}",
            f"payload   {printable_value(letter._payload.data or b'')}",
            f"error     {_error_in_full(letter.error)}",
        ]
    )
