"""Times as people type them."""

import random
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from shardkv.backup.times import format_time, read_time
from shardkv.errors import InvalidArgument

NOW_MS = int(datetime(2027, 1, 31, 14, 30, tzinfo=UTC).timestamp() * 1000)


@pytest.fixture(autouse=True)
def in_berlin():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("expected", "texts"),
    [
        ("2027-01-31T14:20:00.000Z", ["10m", "-10m", "10 min ago", "600s", " 10 Minutes ", timedelta(minutes=10)]),
        ("2027-01-31T13:00:00.000Z", ["1h30m", "1h 30m", "1.5h", "14:00", "13:00Z", "13:00 UTC", "8:00 -05:00"]),
        ("2027-01-31T13:01:00.000Z", ["2027-01-31 14:01", "2027-01-31T14:01", "2027-01-31t13:01z", "20270131T130100Z"]),
        ("2027-01-31T13:01:00.000Z", ["2027-01-31 13:01:00 utc", "2027-01-31 15:01 +02:00", "2027-01-31 8:01-0500"]),
        ("2027-01-31T13:01:00.000Z", [datetime(2027, 1, 31, 14, 1), datetime(2027, 1, 31, 13, 1, tzinfo=UTC)]),
        ("2027-01-30T23:00:00.000Z", ["2027-01-31", "0:00"]),
        ("2027-01-30T22:00:00.000Z", ["23:00"]),
        ("2026-07-01T10:00:00.250Z", ["2026-07-01 12:00:00.25"]),
        ("2027-01-31T14:30:00.000Z", ["now", "0s"]),
        ("2027-01-31T13:01:00.000Z", ["2:01 PM", "2:01pm", "today 14:01", "Jan 31 14:01:00", "@1801400460"]),
        ("2027-01-31T13:01:00.000Z", ["8:01 EST", "22:01 asia/tokyo", "2027/01/31 14:01", "31 January 2027, 14:01"]),
        ("2027-01-31T13:01:00.000Z", ["31-Jan-2027 14:01", "Jan 31st 14:01", "2027-01-31_14:01", "14:01 Sun 31 Jan"]),
        ("2027-01-29T23:00:00.000Z", ["yesterday 12 AM", "Sat Jan 30 00:00 CET"]),
        ("2026-12-31T11:00:00.000Z", ["Dec 31 12:00:00", "Dec 31 12 PM"]),
        ("2026-10-25T00:30:00.000Z", ["Sun Oct 25 02:30:00 CEST 2026"]),
        ("2026-10-25T01:30:00.000Z", ["Sun Oct 25 02:30:00 CET 2026"]),
    ],
)
def test_forms(expected, texts):
    for text in texts:
        at_ms, shown = read_time(text, NOW_MS)
        assert format_time(at_ms) == expected == shown.split()[0], text
        assert read_time(expected, 0)[0] == at_ms


def test_it_says_how_a_time_was_read():
    assert "14:01:00 in the local time zone, +0100" in read_time("14:01", NOW_MS)[1]
    assert "0:10:00 ago" in read_time("10m", NOW_MS)[1]


@pytest.mark.parametrize("text", ["", "600", "20270131", "10M0", "1 month", "25:00", "01/02/2027", "9" * 90 + "d", 5])
def test_what_is_unclear_is_refused(text):
    with pytest.raises(InvalidArgument, match=r"as a time|must be a datetime"):
        read_time(text, NOW_MS)


@pytest.mark.parametrize(
    "text",
    ["2027-01-31 14.30", "14:01.5", "2027-01-31 +02:00", "2027-01-31-05:00", "2027-01-31 14-01", "2027-01-31_14-01"],
)
def test_what_a_parser_would_read_as_another_time_is_refused(text):
    with pytest.raises(InvalidArgument, match="as a time"):
        read_time(text, NOW_MS)


@pytest.mark.parametrize(
    "text",
    [
        *("14:00-14:30", "9:00-10:00", "23:30-00:30", "14:00-15", "14:00:00-14:30:00", "14:00 -14:30"),
        *("yesterday 09:00-09:30", "2027-01-31 09:00-10:00", "2027-01-31T14:00-14:30", "Jan 31 2:00-3:00 PM"),
    ],
)
def test_a_range_is_not_read_as_a_time_with_an_offset(text):
    with pytest.raises(InvalidArgument, match=r"range of times.*one time"):
        read_time(text, NOW_MS)


@pytest.mark.parametrize(
    "text", ["3:00 -05:00", "03:00-0500", "03:00:00-05:00", "2027-01-31T03:00-05:00", "04:30-03:30", "22:00+14:00"]
)
def test_an_offset_that_does_not_look_like_a_range_is_read(text):
    assert format_time(read_time(text, NOW_MS)[0]) == "2027-01-31T08:00:00.000Z"


@pytest.mark.parametrize("text", ["2026-10-25 02:30", "2026-03-29 02:30", "2026-11-01 1:30 America/New_York"])
def test_a_local_time_that_occurs_twice_or_never_needs_its_offset(text):
    with pytest.raises(InvalidArgument, match=r"ambiguous.*Add its offset"):
        read_time(text, NOW_MS)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("14:01 CST", "several meanings"),
        ("14:01 Europe/Nowhere", "unknown"),
        ("2026-07-01 14:01 CET", "were set to CEST"),
        ("Mon Jan 31 14:01 2027", "not a Monday"),
        *((text, "as a time") for text in ("13:01 PM", "14:01 UTC+2", "01/02/2027 14:01", "Jan 31 27 14:01")),
        *((text, "as a time") for text in ("Sunday 14:01", "14:01 15:01", "@1801400460000", "Jan 31")),
        *((f"{day} 14:01", "as a time") for day in ("Jan 32", "31", "Jan 2027", "2027-13-01", "1.2.2027", "27-01-31")),
        *((text, "as a time") for text in ("Jan 31 14:01 00:00", "Jan 31 2027 14:01 15", "Jan 31 14:01 5m")),
    ],
)
def test_a_time_with_two_meanings_or_none_is_refused(text, reason):
    with pytest.raises(InvalidArgument, match=reason):
        read_time(text, NOW_MS)


PRINTED = [
    *("%a %b %e %T %Z %Y", "%a %b %e %I:%M:%S %p %Z %Y", "%a %d %b %Y %I:%M:%S %p %Z", "%a %e %b %T %Z %Y"),  # date
    *("%a, %d %b %Y %T %z", "%Y-%m-%dT%T,%f000%z", "%Y-%m-%d %T%z"),  # date -R, -Ins, --rfc-3339
    *("%b %d %T %Z", "%b %d %T.%f %Z", "%a %Y-%m-%d %T %Z"),  # journalctl
]


def test_what_date_and_the_journal_print_is_read_as_that_time():
    rng = random.Random(0)
    for _ in range(300):
        at_s = NOW_MS // 1000 - rng.randrange(360 * 86_400)
        zone = ZoneInfo(rng.choice(["Europe/Berlin", "UTC", "Asia/Dubai", "Asia/Kathmandu"]))
        for text in (datetime.fromtimestamp(at_s, zone).strftime(rng.choice(PRINTED)), f"@{at_s}"):
            assert read_time(text, NOW_MS)[0] == 1000 * at_s, text


def test_any_text_is_read_or_refused():
    rng, read = random.Random(0), 0
    pieces = [*"0129-:+. TZmhd٣\0", "2027-01-31", "0001-01-01", "9999-12-31", "23:59", "ago", "UTC", "99999"]
    pieces += ["@", ",", " Jan ", " Sun ", " PM", " CET", " today ", "9" * 30]
    for _ in range(3000):
        with suppress(InvalidArgument):
            at_ms, _ = read_time("".join(rng.choices(pieces, k=rng.randint(1, 4))), NOW_MS)
            assert read_time(format_time(at_ms), 0)[0] == at_ms
            read += 1
    assert read > 30


@pytest.mark.parametrize("text", ["01/02/2027Sat 14:01", "1/2/2027and 14:01"])
def test_only_the_name_of_a_month_makes_the_order_of_a_date_clear(text):
    with pytest.raises(InvalidArgument, match="as a time"):
        read_time(text, NOW_MS)
