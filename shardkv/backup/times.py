"""Times as people type, paste and read them. Pure, except for the time zones of this machine.

Invariant: a text that could mean two times is refused. A restore to the wrong hour would look like a success.
dateutil knows the spellings, but guesses whatever is unclear. So it gets the day and the time of day separately, and
never the zone: it reads UTC+2 as -02:00, and ignores CST.
"""

import re
import time as system_time
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from decimal import Decimal
from zoneinfo import ZoneInfo, available_timezones

lazy from dateutil import parser

from shardkv.base.units import read_seconds
from shardkv.errors import InvalidArgument

When = datetime | timedelta | str
"""A time, how long ago it was, or either as text. Without a zone, it is local time."""

HINT = (
    "Write `latest`, how long ago it was, as in 10m or 1h30m, or a time, as in 14:01, 2027-01-31T14:01Z, "
    "Jan 31 14:01 Europe/Berlin, @1801404060 or the output of `LC_ALL=C date`."
)
LENGTH_MAX = 100
_ISO_WITHOUT_CLOCK = re.compile(r"\d{4}-?\d\d-?\d\d(T\d\dZ?|T\d{4}(\d\d([.,]\d+)?)?(Z|[+-]\d\d(:?\d\d)?)?)?")
_UNIX_TIME = re.compile(r"@(\d+(?:\.\d+)?)", re.ASCII)
_CLOCK = re.compile(r"(?<![\d:+-])\d\d?(?::\d\d(?::\d\d(?:[.,]\d+)?)?(?: ?[AP]M\b)?| ?[AP]M\b)", re.ASCII)
_YEAR_FIRST = re.compile(r"\d{4}[-/.]")
"""Any other day needs the name of its month: 01/02/2027 is in January or in February."""
_DEFAULTS = datetime(2000, 1, 1, 1, 1, 1), datetime(2004, 3, 3, 3, 3, 3)
"""Two times that differ in each field, so two parses show which fields dateutil has filled in."""
_OFFSET = re.compile(r"[+-]\d\d(?::?\d\d)?", re.ASCII)
_CLOCK_AND_DASH = re.compile(r"(T?\d\d?:\d\d(?::[\d.,]+)? ?)-(\d\d?)(:?)(\d\d)?", re.ASCII)
_WESTERN_OFFSETS = {*((hours, 0) for hours in range(13)), (2, 30), (3, 30), (9, 30)}
"""The hours and minutes by which a time zone can be behind UTC."""
_DAYS_AGO = {"TODAY": 0, "YESTERDAY": 1}
_ABBREVIATIONS = {
    **dict.fromkeys(("WET", "WEST"), "Europe/Lisbon"),
    **dict.fromkeys(("CET", "CEST"), "Europe/Berlin"),
    **dict.fromkeys(("EET", "EEST"), "Europe/Athens"),
    **dict.fromkeys(("EST", "EDT"), "America/New_York"),
    **dict.fromkeys(("MST", "MDT"), "America/Denver"),
    **dict.fromkeys(("AEST", "AEDT"), "Australia/Sydney"),
    **dict.fromkeys(("NZST", "NZDT"), "Pacific/Auckland"),
    "PDT": "America/Los_Angeles",
    "MSK": "Europe/Moscow",
    "HKT": "Asia/Hong_Kong",
    "JST": "Asia/Tokyo",
    "KST": "Asia/Seoul",
}
"""A zone for each abbreviation that has one meaning. CST, IST, PST and others have several, unless they are local."""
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
        zoned = found if found.utcoffset() is not None else _in_zone(found, None)
        at_ms = (zoned - _EPOCH) // _MILLISECOND
        local = "" if zoned is found else f" ({zoned:%Y-%m-%d %H:%M:%S} in the local time zone, {zoned:%z})"
        return at_ms, format_time(at_ms) + local
    except ValueError, OverflowError, OSError:
        raise InvalidArgument(f"Cannot read {str(when)[:LENGTH_MAX]!r} as a time.", hint=HINT) from None


def is_latest(when: When) -> bool:
    """Return whether it stands for the newest stored state, instead of a time."""
    return isinstance(when, str) and when.strip().lower() == "latest"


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
    if unix_time := _UNIX_TIME.fullmatch(text):
        return _EPOCH + int(Decimal(unix_time[1]) * 1000) * _MILLISECOND
    if _looks_like_range(text.upper()):
        raise InvalidArgument(
            f"{text!r} looks like a range of times.",
            hint="Pass one time, such as 14:00. If you mean an offset from UTC, put a space before it: 03:00 -05:00.",
        )
    if _ISO_WITHOUT_CLOCK.fullmatch(text.upper()):
        return datetime.fromisoformat(text.upper())
    return _parse_words(text.upper(), now_ms)


def _looks_like_range(text: str) -> bool:
    """9:00-10:00 would be a time in Hawaii. Programs print offsets after seconds, a T or a space."""
    if (found := _CLOCK_AND_DASH.search(text)) is None:
        return False
    start, end = found[1], (int(found[2]), int(found[4] or 0))
    if end not in _WESTERN_OFFSETS:
        return True
    if not found[3] or not re.fullmatch(r"\d+:\d+", start):
        return False
    return end == (0, 0) or end > tuple(map(int, start.split(":")))


def _parse_words(text: str, now_ms: int) -> datetime:
    """Read a time of day, and around it a day and a zone in any order: `date` orders them by the locale."""
    found = _CLOCK.search(text)
    if found is None:
        raise ValueError("no time of day")
    clock = parser.parse(found[0], default=_EPOCH).time()
    before = re.sub(r"(?<=\d)[T_]$", "", text[: found.start()])
    words = f"{before} {text[found.end() :]}".replace(",", " ").split()
    zones = [word for word in words if _is_zone(word)]
    if len(zones) > 1:
        raise ValueError("several zones")
    zone, abbreviation = _read_zone(zones[0]) if zones else (None, "")
    now = datetime.fromtimestamp(now_ms / 1000, zone)
    if day_words := [word for word in words if word not in zones]:
        day = _read_day(day_words, now.date())
    else:
        day = now.date() - timedelta(days=clock > now.time())
    naive = datetime.combine(day, clock)
    return _in_zone(naive, zone, abbreviation) if zones else naive


def _is_zone(word: str) -> bool:
    names = parser.parserinfo()
    is_day = word in _DAYS_AGO or names.month(word) or names.weekday(word) is not None
    return not is_day and not word[0].isdigit()


def _read_day(words: list[str], today: date) -> date:
    names = parser.parserinfo()
    weekdays = {word: number for word in words if (number := names.weekday(word)) is not None}
    text = " ".join(word for word in words if word not in weekdays)
    day = today - timedelta(days=_DAYS_AGO[text]) if text in _DAYS_AGO else _read_date(text, today)
    for number in set(weekdays.values()) - {day.weekday()}:
        raise InvalidArgument(f"{day} is not a {names.WEEKDAYS[number][1]}.", hint="Check the day, and add its year.")
    return day


def _read_date(text: str, today: date) -> date:
    first, second = readings = [parser.parse(text, default=default, ignoretz=True) for default in _DEFAULTS]
    in_year = (first.month, first.day)
    is_ordered = _YEAR_FIRST.match(text) or any(map(parser.parserinfo().month, re.findall("[A-Z]+", text)))
    if in_year != (second.month, second.day) or not is_ordered:
        raise ValueError("no clear day")
    if [each.time() for each in readings] != [each.time() for each in _DEFAULTS]:
        raise ValueError("a second time of day")
    if first.year != second.year:  # the journal prints no year
        return date(today.year - (in_year > (today.month, today.day)), *in_year)
    if str(first.year) not in text:
        raise ValueError("a year of two digits")
    return first.date()


def _read_zone(word: str) -> tuple[tzinfo | None, str]:
    """Return a zone, or None for the local one, and the abbreviation that it must have at the time, if any."""
    if word in ("Z", "UTC", "GMT"):
        return UTC, ""
    if _OFFSET.fullmatch(word):
        return time.fromisoformat(f"00:00{word}").tzinfo, ""
    if word in system_time.tzname:
        return None, word
    key = _ABBREVIATIONS.get(word, word).upper()
    for name in available_timezones() if "/" in key else ():
        if name.upper() == key:
            return ZoneInfo(name), word if word in _ABBREVIATIONS else ""
    raise InvalidArgument(
        f"Cannot read {word!r} as a time zone: it is unknown, or has several meanings.",
        hint="Write a zone such as Europe/Berlin or UTC, or an offset such as +01:00.",
    )


def _in_zone(naive: datetime, zone: tzinfo | None, abbreviation: str = "") -> datetime:
    """`zone` None: the local one. An abbreviation settles the hour that occurs twice."""
    readings = [naive.replace(tzinfo=zone, fold=fold) for fold in (0, 1)]
    readings = [each.astimezone() if zone is None else each for each in readings]
    fitting = [each for each in readings if abbreviation in ("", each.tzname())]
    if not fitting:
        raise InvalidArgument(
            f"At {naive:%Y-%m-%d %H:%M}, the clocks that use {abbreviation} were set to {readings[0].tzname()}.",
            hint="Write the offset that you mean, such as +01:00.",
        )
    if len({each.utcoffset() for each in fitting}) > 1:
        raise InvalidArgument(
            f"The local time {naive:%Y-%m-%d %H:%M} is ambiguous, because the clocks were changed then.",
            hint=f"Add its offset: {fitting[0]:%z} or {fitting[1]:%z}.",
        )
    return fitting[0]
