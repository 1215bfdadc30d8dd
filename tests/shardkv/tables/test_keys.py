"""Keys of several parts sort as their tuples do, and come back."""

from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from random import Random
from uuid import UUID

import pytest

from shardkv import InvalidArgument, decode_key, encode_key
from shardkv.tables.keys import encode_column
from tests.cases import seeds


class Size(Enum):
    SMALL = 9
    LARGE = 10


def _integer(rng):
    return rng.choice([-1, 1]) * max(0, 10 ** rng.choice([0, 1, 2, 18, 24, 25, 26, 110]) + rng.randint(-2, 2))


def _moment(rng):
    moment = datetime(rng.choice([2, 999, 2027]), 1, 1, tzinfo=timezone(timedelta(hours=rng.randint(-1, 1))))
    return moment + timedelta(hours=rng.randint(0, 2), microseconds=rng.choice([0, 1, 100_000]))


DRAW = {
    str: lambda rng: "".join(rng.choices('\0 !"#$%&0:az{|}~\x7fé\uffff\U0001f600', k=rng.randint(0, 3))),
    int: _integer,
    float: lambda rng: rng.choice([-1, 1]) * rng.choice([0.0, 5e-324, 0.1, 0.25, 1.0, 9.5, 1.7e308, rng.random()]),
    Decimal: lambda rng: Decimal(f"{rng.choice([rng.randint(-120, 120), _integer(rng)])}e{rng.randint(-3, 1)}"),
    bool: lambda rng: rng.random() < 0.5,
    bytes: lambda rng: bytes(rng.choices(b"\0\x0f#\xff", k=rng.randint(0, 2))),
    UUID: lambda rng: UUID(int=rng.getrandbits(rng.choice([4, 128]))),
    date: lambda rng: _moment(rng).date(),
    datetime: _moment,
}


@pytest.mark.parametrize("seed", seeds(3))
def test_keys_sort_as_tuples_and_come_back(seed):
    rng = Random(seed)
    for _ in range(40):
        types = rng.choices(list(DRAW), k=3)
        pools = [[None, *(DRAW[each](rng) for _ in range(6))] for each in types]
        rows = [tuple(map(rng.choice, pools))[: rng.randint(1, 3)] for _ in range(30)]
        keys = {row: encode_key(*row) for row in rows}
        by_value = sorted(keys, key=lambda row: [(part is not None, part) for part in row])
        assert sorted(keys, key=lambda row: keys[row].encode()) == by_value
        for row, key in keys.items():
            assert decode_key(key.encode(), *types[: len(row)]) == row
            assert not {"{", "}"} & {*key}
            assert all(keys[other].startswith(key) == (other[: len(row)] == row) for other in keys)


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        ("text", ["ann", "", "Café"]),
        ("text", ["ann", "Ann Lee", "{7}"]),
        ("text", ["ann", None]),
        ("number", [0, 9, 10, 10**25 - 1]),
        ("number", [1, 10**25]),
        ("number", [1, -1]),
        ("number", [1, 2.5]),
        (
            "datetime",
            [datetime(year, 1, 2, microsecond=part, tzinfo=UTC) for year in (1, 2027) for part in (0, 7, 500)],
        ),
        ("datetime", [datetime(2027, 1, 2, tzinfo=zone) for zone in (UTC, None, timezone(timedelta(hours=1)))]),
        ("text", []),
    ],
)
def test_a_column_is_encoded_as_its_values_are(kind, values):
    assert encode_column(values, kind) == [encode_key(value).removesuffix("#") for value in values]


def test_the_encoding_never_changes():
    assert encode_key("Ann Lee", 10, -1, None, True) == "Ann%20Lee#b10#Z8#!#true#"
    assert encode_key("{é}", "", b"\xff", Size.LARGE) == "|7Bé|7D##ff#b10#"
    assert encode_key(12.5, Decimal("12.50"), -1.25, 12.0, -0.0) == "b12.5#b12.5#Z7.75#b12#a0#"
    assert encode_key(10**25, -(10**25)) == f"z00261{'0' * 25}#A99738{'9' * 25}#"
    assert encode_key(datetime(2027, 1, 31, tzinfo=UTC), datetime(2027, 1, 31), date(2027, 1, 31), UUID(int=1)) == (
        "2027-01-31T00:00:00.000000Z#2027-01-31T00:00:00.000000#2027-01-31#00000000-0000-0000-0000-000000000001#"
    )
    assert decode_key("b10#", Size) == (Size.LARGE,)


def test_what_has_no_key_is_refused():
    for part in ([1], float("nan"), float("inf"), Decimal("1e999999999"), 10**1000, "\ud800"):
        with pytest.raises(InvalidArgument):
            encode_key(part)


def test_a_damaged_key_is_refused_or_is_the_key_of_other_parts():
    rng = Random(0)
    for _ in range(1000):
        wanted = rng.choice(list(DRAW))
        key = encode_key(DRAW[wanted](rng))
        at = rng.randrange(len(key))
        damaged = key[:at] + rng.choice(["", "#", "%", "9", "z", "-", "."]) + key[at + 1 :]
        try:
            parts = decode_key(damaged, wanted)
        except InvalidArgument:
            continue
        assert encode_key(*parts) == damaged


def test_a_time_that_would_lose_digits_is_refused():
    class Timestamp(datetime):  # as that of pandas
        nanosecond = property(lambda self: self.day - 1)

    assert encode_key(Timestamp(2027, 1, 1)) == encode_key(datetime(2027, 1, 1))
    with pytest.raises(InvalidArgument, match="has nanoseconds"):
        encode_key(Timestamp(2027, 1, 2))
