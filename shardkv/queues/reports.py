"""What a queue reports about its jobs. Pure."""

from __future__ import annotations

from typing import Any, Generic, NamedTuple, cast

from typing_extensions import TypeVar

from shardkv.queues.format import StoredJob
from shardkv.queues.payloads import StoredPayload, decode_payload
from shardkv.value_codec import CheckedCodec

Payload = TypeVar("Payload", default=Any)


class QueueCounts(NamedTuple):
    """The jobs of a queue, by state. A job that changes its state during the count may be missed or counted twice."""

    name: str
    """The name of the queue."""
    ready: int
    """Includes delayed jobs that are due, and jobs whose lease has ended."""
    delayed: int
    """Jobs that are not due yet."""
    running: int
    """Jobs that a worker has taken, and whose lease has not ended."""
    dead: int
    """Dead letters: jobs that have used up their attempts."""
    oldest_wait: float
    """The longest time in seconds that a job has been waiting for a worker; 0 if none is."""


class DeadLetter(Generic[Payload]):
    """A job that has used up its attempts."""

    def __init__(self, job: StoredJob, payload: StoredPayload, codec: CheckedCodec | None) -> None:
        self.id = job.id.decode()
        self.attempts = job.header.attempts
        self.error = job.header.error
        """The last error. For an exception: its type and message, and the traceback from the next line on."""
        self.died_at = job.header.since_us / 1e6
        """In seconds since 1970."""
        self._payload = payload
        self._codec = codec

    @property
    def payload(self) -> Payload:
        """What was put. Raises InvalidArgument if it cannot be decoded."""
        return cast(Payload, decode_payload(self._payload, self._codec))

    def __repr__(self) -> str:
        return f"<DeadLetter {self.id}: {self.error[:80]!r}>"
