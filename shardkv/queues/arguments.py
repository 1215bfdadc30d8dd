"""Checks of the arguments of queues, and the rule for retries. Pure. Each function raises InvalidArgument."""

import math
import re
from collections.abc import Iterable, Mapping
from typing import Literal, NamedTuple, Protocol, get_args

from msgspec import Struct

from shardkv.base.backoff import backoff_s
from shardkv.base.units import Ttl, plain_number, to_seconds
from shardkv.errors import InvalidArgument
from shardkv.queues.format import ID_LENGTH, JobHeader

DEFAULT_LEASE_S = 30.0
DEFAULT_GRACE_S = 25.0
"""Less than the 30 seconds after which Kubernetes kills a process to which it has sent SIGTERM."""
CONCURRENCY_MAX = 10_000
JOBS_PER_WRITE_MAX = 1000
"""A change has up to five operations for each job, and a request at most 10,000."""
SECONDS_MAX = 100 * 365 * 86400
SUSPECT_AFTER_LEASES = 2
"""A job whose lease has ended this often runs alone. Once is no sign: any restart of a worker can cause that."""
DEFAULT_INTERRUPTIONS = 10
JITTER = 0.25
"""A backoff is up to this much longer, so that jobs that have failed together do not return together."""

UniqueWhile = Literal["exists", "waiting"]


class WantedJobs(Struct, frozen=True, gc=False):
    """The arguments of a take."""

    count: int
    wait_s: float
    lease_s: float
    has_company: bool = False
    """Whether the worker runs other jobs beside these. It then isolates a suspect itself."""


class StopFlag(Protocol):
    """An event of `threading`, `asyncio` or `multiprocessing`."""

    def is_set(self) -> bool: ...


class WorkOptions(Struct, frozen=True):
    """The arguments of `work`."""

    concurrency: int
    time_limit_s: float
    lease_s: float
    stop: StopFlag | None
    grace_s: float


class RetryPolicy(NamedTuple):
    """What a worker does with a job that has failed."""

    max_attempts: int | None
    backoff_s: float
    backoff_max_s: float
    max_interruptions: int = 0

    def excuses(self, header: JobHeader) -> bool:
        """Return whether one more interruption of this job uses no attempt."""
        return header.interruptions < self.max_interruptions

    def suspects(self, header: JobHeader) -> bool:
        """Return whether this job may be one that kills its workers. Only if it runs alone can that be known."""
        return header.ended_leases >= SUSPECT_AFTER_LEASES and self.max_interruptions > 0

    def is_exhausted(self, attempts: int) -> bool:
        return self.max_attempts is not None and attempts >= self.max_attempts

    def pause_s(self, attempts: int, chance: float) -> float:
        """Return the delay after this many attempts. `chance`: a random number in [0, 1)."""
        initial_s = self.backoff_s * (1 + JITTER * chance)
        return backoff_s(attempts - 1, initial_s=initial_s, max_s=self.backoff_max_s)


def to_policy(max_attempts: int | None, backoff: Ttl, backoff_max: Ttl, max_interruptions: int | None) -> RetryPolicy:
    if max_interruptions is None:
        max_interruptions = 0 if plain_number(max_attempts) == 1 else DEFAULT_INTERRUPTIONS
    return RetryPolicy(
        max_attempts=None if max_attempts is None else to_integer(max_attempts, "max_attempts", least=1),
        backoff_s=to_duration_s(backoff, "backoff"),
        backoff_max_s=to_duration_s(backoff_max, "backoff_max"),
        max_interruptions=to_integer(max_interruptions, "max_interruptions", least=0),
    )


def to_integer(number: int, name: str, *, least: int, most: float = math.inf) -> int:
    number = plain_number(number)
    if isinstance(number, bool) or not isinstance(number, int) or not least <= number <= most:
        allowed = f"of at least {least}" if most == math.inf else f"from {least} to {most}"
        raise InvalidArgument(f"`{name}` must be an integer {allowed}, not {number!r:.60}.")
    return int(number)


def to_duration_s(duration: Ttl, name: str, *, least: float = 0, most: float = SECONDS_MAX) -> float:
    seconds = to_seconds(duration)
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not least <= seconds <= most:
        allowed = "at most 100 years" if least < 0 else f"at least {least:g}" + ", up to 100 years" * (most < math.inf)
        raise InvalidArgument(f"`{name}` must be a number of seconds or a timedelta, {allowed}, not {duration!r:.60}.")
    return seconds


def to_delay_s(delay: Ttl) -> float:
    """A negative delay counts as none: it comes from a due time that has just passed."""
    return max(0, to_duration_s(delay, "delay", least=-math.inf))


def to_lease_s(lease: Ttl) -> float:
    return to_duration_s(lease, "lease", least=0.001)


def to_wanted(count: int, *, wait: Ttl | None, lease: Ttl) -> WantedJobs:
    return WantedJobs(
        count=to_integer(count, "count", least=1, most=JOBS_PER_WRITE_MAX),
        wait_s=math.inf if wait is None else to_duration_s(wait, "wait", most=math.inf),
        lease_s=to_lease_s(lease),
    )


def to_work_options(
    concurrency: int, *, time_limit: Ttl | None, lease: Ttl, stop: StopFlag | None, grace: Ttl
) -> WorkOptions:
    if stop is not None and not callable(getattr(stop, "is_set", None)):
        raise InvalidArgument(f"`stop` must be an event with the method is_set, not {type(stop).__name__}.")
    return WorkOptions(
        concurrency=to_integer(concurrency, "concurrency", least=1, most=CONCURRENCY_MAX),
        time_limit_s=math.inf if time_limit is None else to_duration_s(time_limit, "time_limit", least=0.001),
        lease_s=to_lease_s(lease),
        stop=stop,
        grace_s=to_duration_s(grace, "grace", most=math.inf),
    )


def to_list[Element](elements: Iterable[Element], what: str) -> list[Element]:
    """Copy to a list. A string or a dict is refused: it is one payload or id, and iterating over it is a mistake."""
    if isinstance(elements, str | bytes | bytearray | memoryview | Mapping) or not isinstance(elements, Iterable):
        raise InvalidArgument(f"Expected a list of {what}, got one {type(elements).__name__}.")
    return list(elements)


def check_unique_while(scope: UniqueWhile, unique: str | None) -> None:
    if scope not in get_args(UniqueWhile):
        raise InvalidArgument(f"`unique_while` must be 'exists' or 'waiting', not {scope!r:.60}.")
    if unique is None and scope != "exists":
        raise InvalidArgument("`unique_while` needs the argument `unique`.")


def to_cursor(cursor: str) -> bytes:
    if not isinstance(cursor, str) or not re.fullmatch("(wait|run|dead):[0-9a-z:]{1,100}", cursor):
        raise InvalidArgument(
            f"{cursor!r:.60} is not the cursor of a job.", hint="Take it from the last job of a page."
        )
    return cursor.encode()


def to_id(id: str) -> bytes:
    if not isinstance(id, str) or not re.fullmatch(f"[0-9a-f]{{{ID_LENGTH}}}", id):
        raise InvalidArgument(f"{id!r:.60} is not the id of a job, which has {ID_LENGTH} hex digits.")
    return id.encode()
