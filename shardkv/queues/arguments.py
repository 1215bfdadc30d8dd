"""Checks of the arguments of queues, and the rule for retries. Pure. Each function raises InvalidArgument."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple, TypeVar

from msgspec import Struct

from shardkv.backoff import backoff_s
from shardkv.errors import InvalidArgument
from shardkv.queues.format import ID_LENGTH
from shardkv.units import Ttl, to_seconds

DEFAULT_LEASE_S = 30.0
JOBS_PER_WRITE_MAX = 1000
"""A take has four operations for each job, a finish four, and a request at most 10,000."""
SECONDS_MAX = 100 * 365 * 86400
ERROR_LENGTH_MAX = 4000
JITTER = 0.25
"""A backoff is up to this much longer, so that jobs that have failed together do not return together."""

Element = TypeVar("Element")


class WantedJobs(Struct, frozen=True, gc=False):
    """The arguments of a take."""

    count: int
    wait_s: float
    lease_s: float


class RetryPolicy(NamedTuple):
    """What a worker does with a job that has failed."""

    max_attempts: int | None
    backoff_s: float
    backoff_max_s: float

    def is_exhausted(self, attempts: int) -> bool:
        return self.max_attempts is not None and attempts >= self.max_attempts

    def pause_s(self, attempts: int, chance: float) -> float:
        """Return the delay after this many attempts. `chance`: a random number in [0, 1)."""
        initial_s = self.backoff_s * (1 + JITTER * chance)
        return backoff_s(attempts - 1, initial_s=initial_s, max_s=self.backoff_max_s)


def to_policy(max_attempts: int | None, backoff: Ttl, backoff_max: Ttl) -> RetryPolicy:
    return RetryPolicy(
        max_attempts=None if max_attempts is None else to_integer(max_attempts, "max_attempts", least=1),
        backoff_s=to_duration_s(backoff, "backoff"),
        backoff_max_s=to_duration_s(backoff_max, "backoff_max"),
    )


def to_integer(number: int, name: str, *, least: int, most: float = math.inf) -> int:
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


def to_list(elements: Iterable[Element], what: str) -> list[Element]:
    """Copy to a list. A string or a dict is refused: it is one payload or id, and iterating over it is a mistake."""
    if isinstance(elements, str | bytes | bytearray | memoryview | Mapping) or not isinstance(elements, Iterable):
        raise InvalidArgument(f"Expected a list of {what}, got one {type(elements).__name__}.")
    return list(elements)


def to_id(id: str) -> bytes:
    if not isinstance(id, str) or not re.fullmatch(f"[0-9a-f]{{{ID_LENGTH}}}", id):
        raise InvalidArgument(f"{id!r:.60} is not the id of a job, which has {ID_LENGTH} hex digits.")
    return id.encode()


def to_error_text(error: BaseException | str) -> str:
    """Return the text of a dead letter. That of an exception has its message first, then the end of its traceback."""
    import traceback  # here, because it takes long to load

    if isinstance(error, BaseException):
        summary = "".join(traceback.format_exception_only(error))[: ERROR_LENGTH_MAX // 2].rstrip()
        frames = "".join(traceback.format_tb(error.__traceback__))[-ERROR_LENGTH_MAX // 2 + 1 :]
        error = f"{summary}\n{frames}".rstrip()
    elif not isinstance(error, str):
        raise InvalidArgument(f"The error of a job must be an exception or a string, not {type(error).__name__}.")
    return error.encode(errors="backslashreplace").decode()[:ERROR_LENGTH_MAX]
