"""Indexes on nested fields, on the items of a list, and without regard to case."""

import pickle
from dataclasses import dataclass, field, replace
from typing import TypedDict

import msgspec
import pytest
from pydantic import BaseModel, Field, field_validator

from shardkv import InvalidArgument, InvalidRecord, Table, TableMismatch, UniqueViolation


@dataclass
class Address:
    city: str
    floor: int = 0


@dataclass
class Person:
    id: int
    email: str | None = None
    home: Address | None = None
    tags: list[str] = field(default_factory=list)
    visits: tuple[Address, ...] = ()


PEOPLE = Table(
    "people",
    Person,
    key="id",
    indexes={"home": ("home.city", "home.floor"), "tag": "tags[]", "visit": ("casefold(visits[].city)", "id")},
    unique={"email": "casefold(email)"},
)


@dataclass
class OldAddress:
    city: str


@dataclass
class OldPerson:
    id: int
    home: OldAddress | None = None


def ids(records):
    return [record.id for record in records]


@pytest.fixture
def people(engine):
    table = engine.table(PEOPLE)
    table.put(Person(1, "Ann@X", Address("Oslo", 2), ["red", "green", "red"], (Address("ROME"), Address("Rome"))))
    table.put_many([Person(2, "Straße", Address("Oslo"), ["blue", "red"]), Person(3)])
    return table


def test_nested_fields(people):
    home = people.index("home")
    assert (ids(home.scan("Oslo")), ids(home.scan("Oslo", 2)), ids(home.scan(None))) == ([2, 1], [1], [3])


def test_each_item_of_a_list(engine, people):
    tag = people.index("tag")
    assert (ids(tag.scan("red")), ids(tag.scan()), tag.count(), tag.count("red")) == ([1, 2], [2, 1], 2, 2)
    assert ids(people.index("visit").scan("rome")) == [1]
    people.update(1, tags=["green", "pink"])
    people.delete(2)
    assert (ids(tag.scan("red")), ids(tag.scan("pink")), engine.count(prefix="people:!tag:")) == ([], [1], 2)
    assert people.verify().found == 0


def test_without_regard_to_case(people):
    email = people.index("email")
    assert (email.get("ANN@x").email, email.get("STRASSE").id, ids(email.scan(prefix="AN"))) == ("Ann@X", 2, [1])
    with pytest.raises(UniqueViolation):
        people.put(Person(4, "ann@x"))
    assert people.update(1, email="ANN@X") == email.get("ann@x")


def test_each_item_is_unique(engine):
    people = engine.table(Table("people", Person, key="id", unique={"tag": "tags[]"}))
    people.put(Person(1, tags=["a", "b", "a"]))
    with pytest.raises(UniqueViolation):
        people.put(Person(2, tags=["c", "b"]))
    people.put_many([Person(1, tags=["a"]), Person(2, tags=["c", "b"])])
    assert [people.index("tag").get(tag).id for tag in "abc"] == [1, 2, 2]


def test_older_code_maintains_them(engine):
    old, people = engine.table(Table("people", OldPerson, key="id")), engine.table(PEOPLE)
    old.put(OldPerson(1, OldAddress("Oslo")))
    for name in ("home", "tag", "visit", "email"):
        people.add_index(name)
    people.put(Person(2, "B", Address("Oslo", 2), ["red"]))
    old.put_many([OldPerson(2, OldAddress("Rome")), OldPerson(3, OldAddress("Oslo"))])
    assert (ids(people.index("home").scan("Oslo", 0)), ids(people.index("home").scan("Rome", 2))) == ([1, 3], [2])
    assert ids(people.index("tag").scan()) == [2] and people.verify().found == 0
    old.delete(2)
    assert engine.count(prefix="people:!tag:") == 0


def test_older_code_cannot_leave_out_a_nested_field_that_is_computed(engine):
    @dataclass
    class Numbered(OldAddress):
        number: int = field(default_factory=lambda: 7)

    newer = msgspec.defstruct("Newer", [("id", int), ("home", Numbered | None, None)])
    old = engine.table(Table("people", OldPerson, key="id"))
    old.put(OldPerson(1))
    engine.table(Table("people", newer, key="id", indexes={"number": "home.number"})).add_index("number")
    with pytest.raises(TableMismatch, match="lacks the field number"):
        old.put(OldPerson(2, OldAddress("Oslo")))


class Extra(TypedDict):
    level: int


class Place(BaseModel):
    city: str = Field(alias="town")


class UpperPlace(Place):
    @field_validator("city")
    @classmethod
    def upper(cls, city):
        return city.upper()


class Model(BaseModel):
    id: int
    places: list[Place] = []
    extra: dict[str, int] = {}


class UpperModel(Model):
    places: list[UpperPlace] = []


def test_aliases_and_validators_of_nested_models(engine):
    before, after = (
        engine.table(Table("models", model, key="id", indexes={"city": "places[].city"}))
        for model in (Model, UpperModel)
    )
    before.put(Model(id=1, places=[Place(town="Oslo")]))
    assert ids(before.index("city").scan("Oslo")) == [1]
    with pytest.raises(InvalidRecord, match="migrate"):
        after.index("city").page("OSLO")
    after.migrate()
    assert ids(after.index("city").scan("OSLO")) == [1]


def test_a_field_of_a_typed_dict(engine):
    record = msgspec.defstruct("Record", [("id", int), ("extra", Extra)])
    table = engine.table(Table("records", record, key="id", indexes={"level": "extra.level"}))
    table.put(record(1, {"level": 3}))
    assert ids(table.index("level").scan(3)) == [1]


@pytest.mark.blocking_only
def test_records_with_many_items_are_indexed_in_smaller_steps(engine, monkeypatch):
    monkeypatch.setattr(engine, "_limits", replace(engine._limits, operations_max=30))
    engine.table(Table("people", Person, key="id")).load(Person(n, tags=[*"abcdefgh"]) for n in range(8))
    people = engine.table(PEOPLE)
    people.add_index("tag")
    assert people.index("tag").count("h") == 8


def test_the_declaration_can_be_pickled(engine, people):
    assert ids(engine.table(pickle.loads(pickle.dumps(PEOPLE))).index("tag").scan("blue")) == [2]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ("home.town", "names 'home.town', not a field of Address. Its fields are city, floor"),
        ("email[]", r"before \[\] is not a list"),
        ("visits.city", r"has no fields.*Write \[\] after a list"),
        ("tags", r'each item of a list, as "tags\[\]"'),
        ("casefold(id)", "not a text"),
        ("lower(email)", r'"casefold\(name\)"'),
        (("tags[]", "visits[].city"), "only one of its fields"),
    ],
)
def test_a_wrong_path_is_refused(fields, message):
    with pytest.raises(InvalidArgument, match=message):
        Table("people", Person, key="id", indexes={"index": fields})


def test_a_key_has_no_path():
    with pytest.raises(InvalidArgument, match="not a field of Person"):
        Table("people", Person, key="home.city")
