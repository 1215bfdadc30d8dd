"""What a queue reports about its jobs. Pure."""

from typing import Any, Literal, NamedTuple, cast

from shardkv.errors import InvalidArgument
from shardkv.public import public
from shardkv.queues.format import QueueKeys, StoredJob
from shardkv.queues.payloads import StoredPayload, decode_payload
from shardkv.value_codec import CheckedCodec

JobState = Literal["ready", "delayed", "running", "dead"]


@public("shardkv")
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


@public("shardkv")
class JobInfo[Payload = Any]:
    """A job as `find` or `jobs` has seen it. The caller does not hold it."""

    def __init__(
        self,
        keys: QueueKeys,
        job: StoredJob,
        state: JobState,
        *,
        payload: StoredPayload | None = None,
        codec: CheckedCodec | None = None,
    ) -> None:
        self.id: str = job.id.decode()
        """The id that `put` returned."""
        self.state: JobState = state
        """The job's state, as `QueueCounts` defines them."""
        self.priority: int = job.header.priority
        """From 0 to 255; higher ones are taken first."""
        self.attempts: int = job.header.attempts
        """The attempts that it has used, including one that is running."""
        self.since: float = job.header.since_us / 1e6
        """When it became ready, will become ready, or died, in seconds since 1970."""
        self.error: str = job.header.error
        """The error of a dead letter. For other jobs: the first line of their last error, if they have failed."""
        self.unique: str | None = job.header.unique or job.header.unique_while_waiting or None
        """The unique key with which it was put, if any, unless a newer job has taken that."""
        self.cursor: str = job.key.removeprefix(keys.prefix).decode(errors="replace")
        """Pass this to `jobs` as `after`, to list the jobs that follow."""
        self._payload = payload
        self._codec = codec

    @property
    def payload(self) -> Payload:
        """What was put. Raises InvalidArgument if it cannot be decoded, or if the job comes from a listing."""
        if self._payload is None:
            raise InvalidArgument("A listing of jobs has no payloads.", hint="Call find(job.id) for this job.")
        return cast(Payload, decode_payload(self._payload, self._codec))

    def __repr__(self) -> str:
        return f"<JobInfo {self.id}: {self.state}>"


@public("shardkv")
class DeadLetter[Payload = Any]:
    """A job that has used up its attempts."""

    def __init__(self, job: StoredJob, payload: StoredPayload, codec: CheckedCodec | None) -> None:
        self.id: str = job.id.decode()
        """The id that `put` returned."""
        self.attempts: int = job.header.attempts
        """The attempts that it has used."""
        self.error: str = job.header.error
        """The last error. For an exception: its type and message, then its traceback, then its causes."""
        self.died_at: float = job.header.since_us / 1e6
        """When it became a dead letter, in seconds since 1970."""
        self._payload = payload
        self._codec = codec

    @property
    def payload(self) -> Payload:
        """What was put. Raises InvalidArgument if it cannot be decoded."""
        return cast(Payload, decode_payload(self._payload, self._codec))

    def __repr__(self) -> str:
        return f"<DeadLetter {self.id}: {self.error[:80]!r}>"
