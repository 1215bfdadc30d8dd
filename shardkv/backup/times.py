"""Times as people type and read them. Pure, except for the local time zone."""

from __future__ import annotations

import re
from datetime import UTC, datetime, time, timedelta

from shardkv.errors import InvalidArgument

When = datetime | timedelta | str
"""A time, how long ago it was, or either as text. Without a zone, it is local time."""

HINT = "Write how long ago it was, as in 10m or 1h30m, or a time, as in 14:01, 2027-01-31 14:01 or 2027-01-31T14:01Z."
LENGTH_MAX = 100
_UNITS_S = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86_400),
    **dict.fromkeys(("w", "week", "weeks"), 7 * 86_400),
}
_AMOUNT = re.compile(r"(\d+(?:\.\d+)?) ?([a-z]+) ?", re.ASCII)
_TIME_OF_DAY = re.compile(r"\d\d:\d\d.*")
_MISREAD = re.compile(r"^\d{4}-?\d\d-?\d\d[+-]|(?:[T ]|^)\d\d(?::?\d\d)?[.,]")
"""Python takes the zone after a date for its time, and 14.30 for 0.3 seconds after 14:00."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


def read_time(when: When, now_ms: int) -> tuple[int, str]:
    """Return a time in milliseconds since 1970, and a phrase that says how it was read. Raises InvalidArgument."""
    try:
        found = _parse(when, now_ms) if isinstance(when, str) else when
        if isinstance(found, timedelta):
            at_ms = now_ms - abs(found) // _MILLISECOND
            return at_ms, f"{format_time(at_ms)} ({abs(found)} ago)"
        if not isinstance(found, datetime):
            raise InvalidArgument(f"A time must be a datetime, a timedelta or a str, got {type(when).__name__}.")
        zoned = found if found.utcoffset() is not None else _in_local_zone(found)
        at_ms = (zoned - _EPOCH) // _MILLISECOND
        local = "" if zoned is found else f" ({zoned:%Y-%m-%d %H:%M:%S} in the local time zone, {zoned:%z})"
        return at_ms, format_time(at_ms) + local
    except (ValueError, OverflowError, OSError):
        raise InvalidArgument(f"Cannot read {str(when)[:LENGTH_MAX]!r} as a time.", hint=HINT) from None


def read_seconds(text: str) -> float | None:
    """Return the seconds of a duration with units, such as 1h30m; None: it is none."""
    amounts = _AMOUNT.findall(text[:LENGTH_MAX])
    if not amounts or _AMOUNT.sub("", text[:LENGTH_MAX]) or len(text) > LENGTH_MAX:
        return None
    is_known = all(unit in _UNITS_S for _, unit in amounts)
    return sum(float(number) * _UNITS_S[unit] for number, unit in amounts) if is_known else None


def format_time(at_ms: int) -> str:
    """Format a time so that `read_time` returns exactly it."""
    return (_EPOCH + at_ms * _MILLISECOND).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _parse(text: str, now_ms: int) -> datetime | timedelta:
    """Raises ValueError."""
    if len(text) > LENGTH_MAX:
        raise ValueError("too long")
    text = " ".join(text.split())
    if text.lower() == "now":
        return timedelta()
    if (ago_s := read_seconds(text.lower().removeprefix("-").removesuffix(" ago"))) is not None:
        return timedelta(seconds=ago_s)
    if text.isdigit():
        raise ValueError("a number has no unit")
    text = re.sub(r" ?(?:UTC|GMT)$", "Z", text.upper())
    text = re.sub(r" (?=Z$|[+-]\d\d(?::?\d\d)?$)", "", text)
    text = re.sub(r"(?:^|(?<=\d[T ]))(?=\d:\d\d)", "0", text)
    if _MISREAD.search(text):
        raise ValueError("unclear")
    if not _TIME_OF_DAY.fullmatch(text):
        return datetime.fromisoformat(text)
    clock = time.fromisoformat(text)
    now = datetime.fromtimestamp(now_ms / 1000, clock.tzinfo)
    today = datetime.combine(now.date(), clock)
    return today if today <= now else today - timedelta(days=1)


def _in_local_zone(naive: datetime) -> datetime:
    first, second = (naive.replace(fold=fold).astimezone() for fold in (0, 1))
    if first != second:
        raise InvalidArgument(
            f"The local time {naive:%Y-%m-%d %H:%M} is ambiguous, because the clocks were changed then.",
            hint=f"Add its offset: {first:%z} or {second:%z}.",
        )
    return first
