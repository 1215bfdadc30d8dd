"""Declarations, and the three kinds of records."""

from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from typing import Annotated, Literal, NewType
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from shardkv import InvalidArgument, Table
from tests.shardkv.tables.shop import KEY, ORDERS, Order

Code = NewType("Code", str)


class Color(Enum):
    RED = "red"


@dataclass
class Plain:
    id: UUID
    unit_price: Decimal
    color: Color
    made: date
    seen: datetime | None
    weight: Annotated[float, "kg"]
    code: Code
    size: Literal["s", "m"]
    is_new: bool
    tags: list[str]


Struct = msgspec.defstruct("Struct", list(Plain.__annotations__.items()), rename="camel")
Model = pydantic.create_model(
    "Model",
    __config__=pydantic.ConfigDict(alias_generator=str.upper, populate_by_name=True),
    **{name: (kind, ...) for name, kind in Plain.__annotations__.items()} | {"seen": (pydantic.AwareDatetime, ...)},
)
VALUES = {
    "id": UUID(int=7),
    "unit_price": Decimal("1.10"),
    "color": Color.RED,
    "made": date(2027, 1, 31),
    "seen": datetime(2027, 1, 31, 12, tzinfo=UTC),
    "weight": 1e-7,
    "code": "a b",
    "size": "m",
    "is_new": True,
}


@pytest.mark.parametrize("record_type", [Plain, Struct, Model])
def test_every_type_of_field_comes_back_and_can_be_indexed(engine, record_type):
    table = engine.table(Table("things", record_type, key="id", indexes={name: name for name in VALUES}))
    record = record_type(**VALUES, tags=["x"])
    table.put(record)
    assert table.get(record.id) == record
    assert str(table.get(record.id).unit_price) == "1.10"
    for name, value in VALUES.items():
        assert list(table.index(name).scan(value)) == [record], name
    assert table.verify().ok
    assert (
        table.update(record.id, size="s") == table.get(record.id) == record_type(**VALUES | {"size": "s"}, tags=["x"])
    )


@pytest.mark.parametrize("name", [name for name in VALUES if name != "seen"])
def test_every_type_of_field_can_be_the_key(engine, name):
    table = engine.table(Table("things", Plain, key=name))
    table.put(Plain(**VALUES, tags=[]))
    assert len(list(table.scan())) == table.drop() == 1


@pytest.mark.parametrize("record_type", [Plain, Struct, Model])
@pytest.mark.parametrize(
    ("name", "value"),
    [("code", 5), ("made", "2027-01-31"), ("weight", float("nan")), ("tags", [object()]), ("size", "xl"), ("id", None)],
)
def test_a_wrong_value_is_refused_with_its_field_and_nothing_is_written(engine, record_type, name, value):
    record = record_type(**VALUES, tags=[])
    setattr(record, name, value)
    with pytest.raises(InvalidArgument, match=rf"(?i)\b{name}\b"):
        engine.table(Table("things", record_type, key="id")).put(record)
    assert engine.count() == 0


def test_values_that_are_unequal_to_their_copies_are_accepted(engine):
    @dataclass(eq=False)
    class Line:
        at: datetime

    @dataclass
    class Log:
        id: int
        lines: list[Line]

    twice = datetime(2027, 10, 31, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    logs = engine.table(Table("logs", Log, key="id"))
    logs.put(Log(1, [Line(twice)]))
    assert logs.get(1).lines[0].at.timestamp() == twice.timestamp()


def test_a_new_field_with_a_default_reads_old_records_and_one_without_names_the_record(engine):
    @dataclass
    class Noted(Order):
        notes: list[str] = field(default_factory=list)

    @dataclass(kw_only=True)
    class Priced(Order):
        price: int

    engine.table(ORDERS).put(Order("ann", 1))
    assert engine.table(Table("orders", Noted, key=KEY)).get("ann", 1) == Noted("ann", 1)
    with pytest.raises(InvalidArgument, match=r"orders:ann#a1#.*price"):
        engine.table(Table("orders", Priced, key=KEY)).get("ann", 1)
    with pytest.raises(InvalidArgument, match="type Order, got Noted"):
        engine.table(ORDERS).put(Noted("ann", 1))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"name": "a:b"}, "name of a table"),
        ({"record_type": dict}, "not a dataclass"),
        ({"key": "nummer"}, "'nummer', not a field of Plain"),
        ({"key": ()}, "needs the name of a field"),
        ({"key": "seen"}, "seen .* must not allow None"),
        ({"indexes": {"t": "tags"}}, "Plain.tags cannot be used"),
        ({"tag_indexes": "c"}, "declares no index 'c'"),
        ({"indexes": ["code"]}, "maps names to fields"),
        ({"indexes": {"c": "code"}, "unique": {"c": "code"}}, "in both"),
    ],
)
def test_a_wrong_declaration_is_refused(changes, message):
    with pytest.raises(InvalidArgument, match=message):
        Table(**{"name": "things", "record_type": Plain, "key": "id"} | changes)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda orders: orders.get("ann", "7"), "field number"),
        (lambda orders: orders.get("ann", True), "field number"),
        (lambda orders: orders.get("ann"), r"is \(customer, number\)"),
        (lambda orders: orders.delete(None, 7), "customer .* must not be None"),
        (lambda orders: orders.scan("ann", 7, start=1), "and a range"),
        (lambda orders: orders.index("by_state").scan("open", start=date(2027, 1, 1)), "field placed"),
        (lambda orders: orders.index("by_state").get("open"), "needs a unique index"),
        (lambda orders: orders.index("state"), "declares: by_state, invoice"),
        (lambda orders: orders.page(limit=0), "limit of a page"),
        (lambda orders: orders.put(Order("ann", 1), ttl=5, keep_ttl=True), "not both"),
        (lambda orders: orders.put_many(Order("ann", 1)), "list of records"),
        (lambda orders: orders.load(Order("ann", 1)), "list of records"),
        (lambda orders: orders.get_many("ann"), "list of keys"),
        (lambda orders: orders.update("ann", 1, status="sent"), "'status', not a field of Order"),
        (lambda orders: orders.update("ann", 1, number=2), "part of the key"),
        (lambda orders: orders.scan(on_invalid="skip"), "must be a function"),
    ],
)
def test_a_wrong_call_is_refused(engine, call, message):
    with pytest.raises(InvalidArgument, match=message):
        call(engine.table(ORDERS))
    assert engine.count() == 0
