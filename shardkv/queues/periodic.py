"""`Periodic`: a job that is put once in each period, and the times of those periods. Pure.

Times are microseconds since 1970.
"""

from collections.abc import Iterator
from datetime import UTC, tzinfo
from itertools import count, takewhile
from typing import Any
lazy from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from shardkv.base.units import Ttl
from shardkv.errors import InvalidArgument
from shardkv.public import public
from shardkv.queues.arguments import to_duration_s, to_integer
from shardkv.queues.cron import CronTimes
from shardkv.queues.format import PRIORITY_MAX, pack_name

CATCH_UP_MAX = 100
_SECOND_US = 1_000_000


@public("shardkv")
class Periodic:
    """A job for each period of a schedule. Pass it to `work` or `put_periodic` of a queue.

        Periodic("cleanup", {"task": "cleanup"}, every=600)
        Periodic("report", {"task": "report"}, cron="0 6 * * MON", timezone="Europe/Berlin")

    `name` identifies the schedule within its queue. `every`: seconds between jobs, counted from 1970. `cron`: an
    expression in the syntax of crontab, which needs the extra `cron`. `timezone`: a name or a `tzinfo` for it; default:
    UTC. `catch_up`: if no worker was running, up to this many of the last periods still get their job. `overlap`:
    if false, a period gets no job while the last one still waits or runs. A dead letter blocks none.

    A new or changed schedule starts with its next period. A fixed time of day comes once when clocks change.

    `cron` has the five fields of crontab, or a name such as "@daily". With six fields, the first is the second.
    `catch_up` is at most 100. The worker with the earliest clock starts each period. Schedules are not stored: to end
    one, remove it from your code.
    """

    def __init__(
        self,
        name: str,
        payload: Any = None,
        *,
        every: Ttl | None = None,
        cron: str | None = None,
        timezone: str | tzinfo | None = None,
        priority: int = 0,
        catch_up: int = 1,
        overlap: bool = True,
    ) -> None:
        pack_name(name, "name of a periodic job", "name")
        if (every is None) == (cron is None):
            raise InvalidArgument(f"The periodic job {name!r} needs either `every` or `cron`.")
        if every is not None and timezone is not None:
            raise InvalidArgument("`timezone` applies only to `cron`.", hint="Use `cron` for a local time of day.")
        self.name = name
        self.payload = payload
        self.priority = to_integer(priority, "priority", least=0, most=PRIORITY_MAX)
        self.catch_up = to_integer(catch_up, "catch_up", least=1, most=CATCH_UP_MAX)
        self.overlap = overlap
        self._every_us = 0 if every is None else round(to_duration_s(every, "every", least=0.001) * _SECOND_US)
        self._cron = cron
        self._timezone = _to_timezone(timezone)
        if next(self._times_after(0), None) is None:
            raise InvalidArgument(f"The cron expression {cron!r} matches no date.")

    def __repr__(self) -> str:
        schedule = f"every {self._every_us / _SECOND_US:g} s" if self._cron is None else repr(self._cron)
        return f"<Periodic {self.name!r}: {schedule}>"

    @property
    def _identity(self) -> str:
        """A text that changes with the times of this schedule."""
        return f"every {self._every_us}" if self._cron is None else CronTimes(self._cron, self._timezone).identity

    def _next_after(self, time_us: int) -> int:
        return next(self._times_after(time_us))

    def _due(self, last_us: int, now_us: int) -> list[int]:
        """Return the starts of the periods after `last_us` that get a job now."""
        # The window grows, so that the cost does not depend on how long no worker was running.
        window_us = _SECOND_US
        while True:
            since_us = max(last_us, now_us - window_us)
            due = list(takewhile(now_us.__ge__, self._times_after(since_us)))
            if len(due) >= self.catch_up or since_us == last_us:
                return due[-self.catch_up :]
            window_us *= 2

    def _times_after(self, time_us: int) -> Iterator[int]:
        if self._cron is None:
            return count(time_us - time_us % self._every_us + self._every_us, self._every_us)
        return map(_SECOND_US.__mul__, CronTimes(self._cron, self._timezone).after(time_us // _SECOND_US))


def _to_timezone(timezone: str | tzinfo | None) -> tzinfo:
    if timezone is None or isinstance(timezone, tzinfo):
        return timezone or UTC
    try:
        return ZoneInfo(timezone)
    except ZoneInfoNotFoundError, ValueError, TypeError, OSError:
        raise InvalidArgument(
            f"There is no time zone {timezone!r:.60}.",
            hint="Use a name such as 'Europe/Berlin'. If this system has no time zones, install the package tzdata.",
        ) from None
