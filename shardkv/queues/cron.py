"""The times of a cron expression in a time zone. Pure. Times are seconds since 1970.

cronsim only matches readings of the wall clock here. Its own handling of time zones keeps a fixed time of day from
being skipped or repeated only for five fields, and it attaches zones with `replace`, which is wrong for those of pytz.
"""

from bisect import bisect_left
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo

lazy from cronsim import CronSim, CronSimError

from shardkv.errors import InvalidArgument

_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND = timedelta(seconds=1)
_DAY_S = 86_400
"""The clocks of a zone change at most once in this time."""
_JANUARY_S, _JULY_S = 1_768_435_200, 1_784_073_600
"""Two days of 2026. The offsets on them identify a zone, since not every `tzinfo` has a name."""


class CronTimes:
    """Raises InvalidArgument if the expression is not a string."""

    def __init__(self, expression: str, zone: tzinfo) -> None:
        if not isinstance(expression, str):
            raise InvalidArgument(f"`cron` must be a string, not {type(expression).__name__}.")
        self._given = expression
        self._fields = _NICKNAMES.get(expression, expression).upper().split()
        self._zone = zone
        self._is_fixed = not any(field.startswith("*") for field in self._fields[-5:-3])
        """Whether it names its minute and hour. Such a time comes once on the days when clocks change, as in cron."""

    @property
    def identity(self) -> str:
        """A text that is the same in every process that has this schedule."""
        return f"{' '.join(self._fields)} {self._offset_at(_JANUARY_S):+} {self._offset_at(_JULY_S):+}"

    def after(self, time_s: int) -> Iterator[int]:
        """Yield the later times, in order. Raises InvalidArgument if the expression is not valid."""
        # After clocks went back, a fixed time may have come already, so start from before the change.
        is_repeating = self._is_fixed and self._offset_at(time_s - _DAY_S) > self._offset_at(time_s)
        start_s = self._change_between(time_s - _DAY_S, time_s) - 1 if is_repeating else time_s
        return filter(time_s.__lt__, self._walk(start_s))

    def _walk(self, now_s: int) -> Iterator[int]:
        offset_s = self._offset_at(now_s)
        reading = self._next_reading(now_s + offset_s)
        while reading is not None:
            next_s = min(reading - offset_s, now_s + _DAY_S)
            if self._offset_at(next_s) == offset_s:
                now_s = next_s
            else:
                now_s = self._change_between(now_s, next_s)
                offset_s = self._offset_at(now_s)
                if not self._is_fixed:
                    reading = self._next_reading(now_s + offset_s - 1)
            if reading is not None and reading <= now_s + offset_s:  # below it if the change has skipped a fixed time
                yield now_s
                reading = self._next_reading(now_s + offset_s)

    def _offset_at(self, time_s: int) -> int:
        moment = _EPOCH + time_s * _SECOND
        return (moment.astimezone(self._zone).replace(tzinfo=UTC) - moment) // _SECOND

    def _change_between(self, start_s: int, stop_s: int) -> int:
        """Return the first time with another offset than at `start_s`."""
        before_s = self._offset_at(start_s)
        return start_s + bisect_left(range(start_s, stop_s), x=True, key=lambda at: self._offset_at(at) != before_s)

    def _next_reading(self, reading: int) -> int | None:
        """Return the first later reading of the wall clock that matches; None if there is none in 50 years."""
        try:
            match = next(CronSim(" ".join(self._fields), _EPOCH + reading * _SECOND), None)
        except ImportError:
            raise InvalidArgument(
                "A cron expression needs the package cronsim.", hint="Install shardkv with its extra `cron`."
            ) from None
        except CronSimError as error:
            raise InvalidArgument(
                f"The cron expression {self._given!r:.100} is not valid: {str(error).lower()}.",
                hint="Its fields are minute, hour, day of the month, month and day of the week, as in "
                "'30 6 * * MON-FRI'.",
            ) from None
        return None if match is None else (match - _EPOCH) // _SECOND
