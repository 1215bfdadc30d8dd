"""Unknown fields stay in every kind of value that a record can contain, or their loss is logged."""

import json
from dataclasses import dataclass, make_dataclass
from typing import Final, Generic, NamedTuple, TypedDict, TypeVar

import msgspec
import pydantic
import pytest

from shardkv import InvalidArgument, Table
from shardkv.tables.table import schema_of
from tests.shardkv.tables.users import open_table

attrs = pytest.importorskip("attrs")
pytestmark = pytest.mark.blocking_only


class Line(msgspec.Struct, frozen=True):
    sku: str


class Counted(msgspec.Struct):
    sku: str
    count: int


class Point(msgspec.Struct, array_like=True, frozen=True):
    x: int
    y: int = 0


class Circle(msgspec.Struct, array_like=True, tag=True):
    radius: int


class Label(msgspec.Struct, array_like=True, tag=True):
    line: Line
    size: int


class Pair(NamedTuple):
    number: int
    line: Line


class Tree(msgspec.Struct, array_like=True):
    children: list[Tree]


class Typed(TypedDict):
    point: Point


@attrs.define
class Attributed:
    sku: str


Bound = TypeVar("Bound", bound=Line)


@dataclass
class Box(Generic[Bound]):  # noqa: UP046 - users write both spellings
    content: Bound


class Empty(pydantic.BaseModel):
    pass


class Slot(NamedTuple):
    empty: Empty


LINE = {"sku": "a", "note": "A"}
KEPT = {
    "array_like": (Point, [1, 2, 3, 4]),
    "optional": (Point | str | None, [1, 2, 3]),
    "list": (list[Point], [[1, 2, 3], [4, 5], [6, 7, 8]]),
    "set": (frozenset[Point], [[1, 2, 3]]),
    "dict": (dict[str, Point], {"a": [1, 2, 3]}),
    "tagged union": (list[Circle | Label], [["Circle", 1, "red"], ["Label", LINE, 2, "bold"]]),
    "recursive": (Tree, [[[[], "leaf"]], "root"]),
    "NamedTuple": (Pair, [1, LINE]),
    "tuple": (tuple[Point, Point], [[1, 2, 3], [4, 5, 6]]),
    "mixed tuple": (tuple[Line, Counted], [{"sku": "a", "count": 1}, {"sku": "b", "count": 2}]),
    "tuple of arrays": (tuple[Circle, Point], [["Circle", 1, 2], [1, 2, 3]]),
    "TypedDict": (Typed, {"point": [1, 2, 3]}),
    "attrs": (Attributed, LINE),
    "Final": (Final[Line], LINE),
    "bound": (Box, {"content": LINE}),
    "empty model": (Empty, LINE),
    "NamedTuple in a model": (Slot, [LINE]),
}


def record_type(annotation):
    if annotation in (Empty, Slot):
        return pydantic.create_model("Record", id=int, value=annotation)
    return make_dataclass("Record", [("id", int), ("value", annotation)])


def table_with(engine, annotation, value, **options):
    engine.put("t:a1#", json.dumps({"id": 1, "value": value}))
    return open_table(engine, record_type(annotation), **options)


def stored(engine):
    return json.loads(engine.get("t:a1#"))["value"]


@pytest.mark.parametrize(("annotation", "value"), KEPT.values(), ids=KEPT)
def test_a_put_keeps_what_the_type_lacks(engine, caplog, annotation, value):
    table = table_with(engine, annotation, value)
    table.put(table.get(1))
    assert stored(engine) == value and "keeps fields" in caplog.text


@pytest.mark.parametrize(
    ("annotation", "old", "given", "new"),
    [
        (Point, [1, 2, 3], Point(7, 8), [7, 8, 3]),
        (list[Point], [[1, 1, "a"], [2, 2, "b"]], [Point(2, 2), Point(1, 1)], [[2, 2, "b"], [1, 1, "a"]]),
        (Circle | Label, ["Circle", 1, "red", "thin"], Label(Line("a"), 2), ["Label", {"sku": "a"}, 2]),
    ],
)
def test_elements_stay_with_their_own_array(engine, annotation, old, given, new):
    table_with(engine, annotation, old).update(1, value=given)
    assert stored(engine) == new


def test_a_named_tuple_that_would_reject_an_element_refuses_the_put(engine):
    table = table_with(engine, Pair, [1, LINE, "extra"])
    with pytest.raises(InvalidArgument, match=r"lose the fields \['value.2'\]"):
        table.put(table._declaration.record_type(1, Pair(2, Line("a"))))


def test_removed_takes_positions_and_no_element_moves_up(engine):
    with pytest.raises(InvalidArgument, match=r"lose the fields \['value.4'\]"):
        table_with(engine, Point, [1, 2, 3, 4, 5], removed="value.3").update(1)
    table_with(engine, Point, [1, 2, 3, 4, 5], removed=["value.3", "value.4"]).update(1)
    assert stored(engine) == [1, 2, 3]
    with pytest.raises(InvalidArgument, match="lacks"):
        Table("t", record_type(Point), key="id", removed="value.1")


@pytest.mark.parametrize("annotation", [Label, Pair, Attributed, Final[Line]])
def test_the_history_gets_only_the_fields_that_0_5_0_sees(annotation):
    assert schema_of(Table("t", record_type(annotation), key="id")).paths.keys() == {"id", "value"}


def test_a_put_does_not_erase_fields_that_the_history_lacks(engine):
    strict = pydantic.create_model("Strict", __config__={"extra": "forbid"})
    earlier = pydantic.create_model("Earlier", id=int, value=strict)
    later = pydantic.create_model("Later", id=int, value=pydantic.create_model("Noted", note=(str, "")))
    for kind, value in (earlier, {}), (later, {"note": "new"}):
        open_table(engine, kind).put(kind(id=1, value=value))
    with pytest.raises(InvalidArgument, match=r"lose the fields \['value.note'\]"):
        open_table(engine, earlier).put(earlier(id=1, value={}))
