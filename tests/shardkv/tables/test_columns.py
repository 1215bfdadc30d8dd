"""Many records are written field by field. That stores and refuses just what puts one by one do."""

from dataclasses import dataclass, replace
from datetime import date, datetime
from decimal import Decimal
from uuid import UUID

import msgspec
import pytest

from shardkv import InvalidArgument, InvalidRecord, KeyTooLarge, Table, UniqueViolation
from shardkv.tables.blocking import writes
from shardkv.tables.definition import IndexDefinition
from tests.shardkv.tables.shop import ORDERS, Order, day
from tests.shardkv.tables.users import UNIQUE, User, Validated, open_table
from tests.worlds.table_formats import empty_format_1

MANY = [Order("ann", number, invoice=f"R-{number}") for number in range(10)]


@dataclass
class Mixed:
    owner: str
    number: int
    at: datetime
    due: date | None
    token: UUID
    price: Decimal
    share: float
    is_paid: bool
    code: str | None


@pytest.mark.parametrize("ttl", [None, 3600])
@pytest.mark.parametrize(
    ("table_format", "options"), [(2, {}), (2, {"tag": True, "tag_indexes": ["due", "code"]}), (1, {})]
)
@pytest.mark.blocking_only
def test_the_same_keys_are_stored(engine, monkeypatch, table_format, options, ttl):
    def stored():
        rows = engine.scan(with_ttl=True)
        return [(key, value, round(min(left, 9999) / 120)) for key, value, left in rows if b"!definition" not in key]

    indexes = {name: name for name in Mixed.__annotations__ if name != "code"} | {"both": ("owner", "at")}
    indexes |= {} if table_format == 1 else {"folded": "casefold(code)"}
    declared = Table("t", Mixed, key=("owner", "number"), indexes=indexes, unique={"code": "code"}, **options)
    empty = empty_format_1(declared) if table_format == 1 else {}
    engine.put_many(empty)
    table = engine.table(declared)
    records = [
        Mixed(
            f"{{A {n % 3}}}",
            n,
            day(n),
            day(n).date() if n % 2 else None,
            UUID(int=n),
            Decimal(n) / 4,
            -n / 8,
            n > 3,
            code,
        )
        for n, code in enumerate([None, None, *"ABCDEFGH"])
    ]
    for record in records:
        table.put(record, ttl=ttl)
    wanted = stored()
    table.drop()
    engine.put_many(empty)
    monkeypatch.setattr(writes, "_plan_changes", None)
    monkeypatch.setattr(writes, "plan_put", None)
    table.load(records, ttl=ttl)
    assert stored() == wanted


@pytest.mark.parametrize(
    ("last", "error"),
    [
        (Order("bob", 1, invoice="R-1"), UniqueViolation),
        (Order("bob", 1, invoice="taken"), UniqueViolation),
        (Order("bob", 1, "x" * 70_000), KeyTooLarge),
        (Order("bob", "1"), InvalidArgument),
        (Order("bob", 1, placed=day(1).isoformat()), InvalidArgument),
        (("bob", 1), InvalidArgument),
    ],
)
def test_one_wrong_record_among_many_is_refused(engine, last, error):
    orders = engine.table(ORDERS)
    orders.put(Order("cy", 1, invoice="taken"))
    with pytest.raises(error):
        orders.put_many([*MANY, last])
    assert orders.count() == 1


def test_json_that_no_reader_could_index_is_refused_among_many(engine):
    class Event(msgspec.Struct):
        id: int
        code: str
        body: msgspec.Raw

    events = engine.table(Table("events", Event, key="id", unique={"code": "code"}))
    with pytest.raises(InvalidArgument, match="out of range"):
        events.put_many([Event(number, str(number), msgspec.Raw(b"1e999")) for number in range(10)])
    assert events.count() == 0


def test_records_that_exist_or_come_twice_leave_no_stale_entries(engine):
    orders = engine.table(ORDERS)
    orders.load([*MANY, replace(MANY[0], state="paid", invoice=None)])
    assert orders.verify().ok
    orders.load([replace(order, state="sent", invoice=None) for order in MANY])
    assert orders.verify().ok


@pytest.mark.parametrize("ttl", [None, 3600])
@pytest.mark.blocking_only
def test_records_that_replace_others_store_the_same_keys(engine, monkeypatch, ttl):
    def stored(load):
        orders = engine.table(ORDERS)
        orders.load(MANY[:4], ttl=7200)
        orders.load(MANY[4:8])
        load(orders)
        rows = [(key, value, round(min(left, 9999) / 120)) for key, value, left in engine.scan(with_ttl=True)]
        orders.drop()
        return [row for row in rows if b"!definition" not in row[0] and b"!fence" not in row[0]]

    def put_each(orders, records):
        for record in records:
            orders.put(record, ttl=ttl)

    def load_in_columns(orders):
        monkeypatch.setattr(writes, "_plan_change", None)
        orders.load(new, ttl=ttl)

    new = [replace(each, state="paid", invoice=f"N-{at}") if at % 2 else each for at, each in enumerate(MANY)]
    new[-1].invoice = MANY[1].invoice
    twice = [*new, replace(new[2], state="sent"), new[2], replace(new[0], invoice=None), MANY[3]]
    assert stored(lambda orders: put_each(orders, twice)) == stored(lambda orders: orders.load(twice, ttl=ttl))
    assert stored(lambda orders: put_each(orders, new)) == stored(load_in_columns)


def test_many_records_leave_validations_and_wait_for_them(engine):
    new = open_table(engine, Validated, **UNIQUE)
    new.add_index("email")
    open_table(engine, User, **UNIQUE).load(User(id=number, email=f"A{number}") for number in range(10))
    with pytest.raises(InvalidRecord, match="migrate"):
        new.load(Validated(id=10 + number, email=f"a{number}") for number in range(10))


@pytest.mark.parametrize("count", [3, 10])
@pytest.mark.parametrize("call", ["put_many", "load"])
def test_an_iterator_may_change_a_record_after_it_has_yielded_it(engine, call, count):
    @dataclass
    class Row:
        id: int
        seen: list[int]

    def rows():
        row = Row(0, [])
        for row.id in range(count):
            row.seen.append(row.id)
            yield row

    table = open_table(engine, Row)
    getattr(table, call)(rows())
    assert list(table.scan()) == [Row(number, [*range(number + 1)]) for number in range(count)]


@pytest.mark.parametrize("tag", [False, True])
@pytest.mark.parametrize("last", [b"t:!i:b#{t:b#}", b"t:!i:b#", b"t:!i:b#}", b"t:!i:{b#}c#"])
def test_the_positions_of_a_page_are_those_of_its_entries(tag, last):
    index, entries = IndexDefinition((), unique=False, tag=tag), [b"t:!i:a#{t:a#}", last]
    assert index.positions_of(entries) == [*map(index.position_of, entries)]
