"""Programs with different record types share a table: none loses a field, and no index hides a record."""

import json
from dataclasses import dataclass, field, make_dataclass, replace
from enum import Enum
from typing import Annotated, Generic, Literal, TypeVar
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest
from pydantic import (
    AfterValidator,
    AliasChoices,
    BaseModel,
    ConfigDict,
    Field,
    PlainSerializer,
    field_serializer,
    field_validator,
)

from shardkv import Client, InvalidArgument, InvalidRecord, Table, TableMismatch, UniqueViolation
from tests.shardkv.tables.users import UNIQUE, Renamed, User, Validated, open_table


def stored(db, number=1):
    return json.loads(db.get(f"t:a{number}#"))


# Fields of later types


@dataclass
class Line:
    product: str
    quantity: int = 1


@dataclass
class Cart:
    id: int
    lines: list[Line] = field(default_factory=list)
    gift: Line | None = None
    saved: dict[str, Line] = field(default_factory=dict)


@dataclass
class NewLine(Line):
    discount: int = 0


@dataclass
class NewCart:
    id: int
    lines: list[NewLine] = field(default_factory=list)
    gift: NewLine | None = None
    saved: dict[str, NewLine] = field(default_factory=dict)
    coupon: str | None = None


A, B, C = NewLine("a", 1, 10), NewLine("b", 1, 20), NewLine("c", 1, 30)


@pytest.fixture
def carts(engine):
    """The older and the newer table, with a cart of the newer one."""
    old, new = open_table(engine, Cart), open_table(engine, NewCart)
    old.put(Cart(0))
    new.put(NewCart(1, [A, B], C, {"x": A, "y": B}, "SALE"))
    return old, new


def test_old_code_keeps_later_fields_at_every_depth(carts):
    old, new = carts
    old.update(1, gift=Line("c", 2), saved={"y": Line("b", 3), "z": Line("z")})
    assert new.get(1) == NewCart(1, [A, B], NewLine("c", 2, 30), {"y": NewLine("b", 3, 20), "z": NewLine("z")}, "SALE")
    old.put_many([Cart(1), Cart(1, gift=Line("c"))])
    assert new.get(1) == NewCart(1, gift=NewLine("c"), coupon="SALE")
    old.migrate(drop_unknown=True)
    assert new.get(1).coupon is None


@pytest.mark.parametrize(
    ("lines", "discounts"),
    [
        ([Line("b"), Line("a")], [20, 10]),
        ([Line("b")], [20]),
        ([Line("c"), Line("a"), Line("b"), Line("a")], [0, 10, 20, 0]),
        ([Line("a"), Line("b", 5)], [10, 20]),
        ([Line("a", 5), Line("b", 5)], [10, 20]),
        ([Line("b", 5)], None),
        ([Line("b"), Line("c")], None),
    ],
)
def test_a_later_field_follows_its_item_or_the_put_is_refused(carts, lines, discounts):
    old, new = carts
    if discounts is None:
        with pytest.raises(TableMismatch, match=r"'t:a1#' has fields in the items of lines"):
            old.update(1, lines=lines)
    else:
        old.update(1, lines=lines)
    assert [line.discount for line in new.get(1).lines] == (discounts or [10, 20])


def test_a_client_that_has_not_seen_the_later_type_yet_keeps_its_fields(options):
    with Client(**options, timeout=60) as first, Client(**options, timeout=60) as second:
        old, new = open_table(first, Cart), open_table(second, NewCart)
        old.put(Cart(1))
        new.put(NewCart(1, coupon="SALE"))
        old.put(Cart(1))
        assert new.get(1).coupon == "SALE"


def test_a_later_type_that_writes_second_in_a_transaction_enters_the_history(options):
    def write_both(tx):
        open_table(tx, Cart).put(Cart(0))
        tx.table(newer).put(NewCart(1, coupon="SALE"))

    newer = Table("t", NewCart, key="id")
    with Client(**options, timeout=60) as db:
        open_table(db, Cart).put(Cart(0))
        db.table(newer).get(0)
        db.transact(write_both)
        open_table(db, Cart).put(Cart(1))
        assert stored(db)["coupon"] == "SALE"


Content = TypeVar("Content")


@dataclass
class Box(Generic[Content]):  # noqa: UP046 - users write both spellings
    first: Content
    others: list[Content]


def test_later_fields_in_a_generic_class(engine):
    older = make_dataclass("Parcel", [("id", int), ("label", Box[str]), ("box", Box[Line])])
    newer = make_dataclass("Parcel", [("id", int), ("label", Box[str]), ("box", Box[NewLine])])
    open_table(engine, older).migrate()
    open_table(engine, newer).put(newer(1, Box("a", []), Box(A, [B])))
    open_table(engine, older).update(1)
    assert open_table(engine, newer).get(1).box == Box(A, [B])


class Cat(msgspec.Struct, tag="cat"):
    name: str
    mood: Literal["calm", "wild"] = "calm"


class Dog(msgspec.Struct, tag="dog"):
    name: str


class NewCat(Cat, tag="cat"):
    lives: int = 9


class Tree(BaseModel):
    id: int
    children: list[Tree] = []


class NewTree(BaseModel):
    id: int
    children: list[NewTree] = []
    label: str = ""


def test_later_fields_in_unions_and_recursive_types(engine):
    older = msgspec.defstruct("Home", [("id", int), ("pet", Cat | Dog)])
    newer = msgspec.defstruct("Home", [("id", int), ("pet", NewCat | Dog)])
    open_table(engine, older).put(older(1, Cat("tom")))
    open_table(engine, newer).put(newer(1, NewCat("tom", lives=3)))
    open_table(engine, older).put(older(1, Cat("tim", "wild")))
    assert stored(engine)["pet"] == {"type": "cat", "name": "tim", "mood": "wild", "lives": 3}
    open_table(engine, older).put(older(1, Dog("tim")))
    assert stored(engine)["pet"] == {"type": "dog", "name": "tim"}

    tree = NewTree(id=2, children=[NewTree(id=3, children=[NewTree(id=4, label="leaf")])])
    open_table(engine, Tree).put(Tree(id=2))
    open_table(engine, NewTree).put(tree)
    open_table(engine, Tree).update(2)
    assert open_table(engine, NewTree).get(2) == tree


def test_a_type_that_forbids_unknown_fields_does_not_store_what_it_cannot_read(engine):
    strict = msgspec.defstruct("Strict", [("id", int)], forbid_unknown_fields=True)
    open_table(engine, strict).put(strict(1))
    open_table(engine, NewCart).put(NewCart(1, coupon="SALE"))
    with pytest.raises(TableMismatch, match="drop_unknown"):
        open_table(engine, strict).put(strict(1))
    open_table(engine, strict).migrate(repair=lambda found: {"id": found["id"]}, drop_unknown=True)
    assert stored(engine) == {"id": 1}


# Indexes, as the program reads the records


class Annotation(BaseModel):
    id: int
    email: Annotated[str, AfterValidator(str.lower)] | None


class Configured(User):
    model_config = ConfigDict(str_to_lower=True)


@dataclass
class PostInit:
    id: int
    email: str

    def __post_init__(self):
        self.email = self.email.lower()


type LoweredText = Annotated[str, AfterValidator(str.lower)]


class Aliased(BaseModel):
    id: int
    email: LoweredText


class OwnInit(User):
    def __init__(self, **fields):
        super().__init__(**fields | {"email": fields["email"].lower()})


class OldUser(BaseModel):
    id: int
    mail: str


@pytest.mark.parametrize("kind", [Validated, Annotation, Configured, PostInit, Aliased, OwnInit])
def test_a_new_validator_fails_the_calls_for_mismatched_records_until_they_are_migrated(engine, kind):
    emails = ["bob@x", "Ann@x", "Cy@x"]
    open_table(engine, User, **UNIQUE).put_many(User(id=number, email=each) for number, each in enumerate(emails))
    users = open_table(engine, kind, **UNIQUE)
    for call in (
        lambda: users.index("email").get("ann@x"),
        lambda: users.index("email").count(),
        lambda: users.put(kind(id=9, email="ann@x")),
    ):
        with pytest.raises(InvalidRecord, match=r"'t:a1#' is stored with other values .* migrate\(\)"):
            call()
    assert [(each.kind, each.key) for each in users.verify().problems] == [("misread", b"t:a1#"), ("misread", b"t:a2#")]
    users.update(0)
    users.put(users.get(2))
    assert users.migrate() == 1
    assert users.index("email").get("ann@x").id == 1 and users.verify().ok
    with pytest.raises(UniqueViolation):
        users.put(kind(id=9, email="ann@x"))


@dataclass
class PlainContact:
    email: str


@dataclass
class AnnotatedContact:
    email: Annotated[str, AfterValidator(str.lower)]


@pydantic.dataclasses.dataclass
class ValidatedContact:
    email: str

    @field_validator("email")
    @classmethod
    def lowered(cls, email):
        return email.lower()


@pytest.mark.parametrize("contact", [AnnotatedContact, ValidatedContact])
def test_a_new_validator_in_a_nested_dataclass_stops_its_index(engine, contact):
    def open_with(kind):
        model = pydantic.create_model("Customer", id=(int, ...), contact=(kind, ...))
        return model, open_table(engine, model, indexes={"email": "contact.email"})

    model, old = open_with(PlainContact)
    old.put(model(id=1, contact=PlainContact("Ann@x")))
    with pytest.raises(InvalidRecord, match="migrate"):
        open_with(contact)[1].index("email").page("ann@x")


def test_update_runs_the_validators_and_returns_the_record_as_it_is_read(engine):
    users = open_table(engine, Validated, **UNIQUE)
    users.put(Validated(id=1, email="bob@x"))
    assert users.update(1, email="Ann@x") == users.index("email").get("ann@x") == Validated(id=1, email="ann@x")
    with pytest.raises(InvalidArgument, match="email"):
        users.update(1, email=uuid4())


def test_update_does_not_apply_a_validator_twice(engine):
    class Priced(Validated):
        price: Annotated[float, AfterValidator(lambda cents: cents / 100), PlainSerializer(lambda price: price * 100)]

    users = open_table(engine, Priced)
    users.put(Priced(id=1, email="bob@x", price=250))
    assert users.update(1, email="Ann@x").price == 2.5


def test_a_scan_reports_a_difference_that_a_plain_write_has_made(engine):
    users = open_table(engine, Validated, **UNIQUE)
    users.put(Validated(id=1, email="bob@x"))
    engine.put_many({"t:a2#": '{"id":2,"email":"Ann@x"}', "t:!email:Ann@x#": "a2#"})
    errors = []
    scan = users.index("email").scan(on_invalid=errors.append)
    assert [user.id for user in scan] == [1] and [error.detail["key_values"] for error in errors] == [(2,)]


def test_an_index_on_a_renamed_field_needs_a_migration_and_then_refuses_old_code(engine):
    old, new = open_table(engine, OldUser), open_table(engine, Renamed, **UNIQUE)
    old.put(OldUser(id=1, mail="ann@x"))
    with pytest.raises(InvalidRecord, match=r"'t:a1#'.*migrate\(\)"):
        new.add_index("email")
    old.put(OldUser(id=2, mail="bob@x"))
    assert new.migrate() == 2
    new.add_index("email")
    assert [user.id for user in new.index("email").scan()] == [1, 2] and stored(engine) == {"id": 1, "email": "ann@x"}
    with pytest.raises(TableMismatch, match="still calls mail"):
        old.put(OldUser(id=1, mail="other@x"))
    with pytest.raises(TableMismatch, match=r"'t:a3#' lacks the field email.*drop_index\('email'\)"):
        old.put(OldUser(id=3, mail="ann@x"))


def test_the_index_of_a_former_name_follows_the_renamed_field(engine):
    old, new = open_table(engine, OldUser, unique={"mail": "mail"}), open_table(engine, Renamed)
    old.put(OldUser(id=1, mail="ann@x"))
    with pytest.raises(UniqueViolation):
        new.put(Renamed(id=2, email="ann@x"))
    assert (new.migrate(), new.migrate()) == (1, 0)
    new.update(1, email="amy@x")
    assert old.index("mail").get("amy@x") == OldUser(id=1, mail="amy@x") and new.verify().ok
    new = open_table(engine, Renamed, **UNIQUE)
    new.add_index("email")
    new.drop_index("mail")
    assert (new.migrate(), stored(engine)) == (1, {"id": 1, "email": "amy@x"})


def test_an_index_follows_renamed_fields_along_its_path(engine):
    older = pydantic.create_model("Team", id=(int, ...), users=(list[OldUser], ...))
    members = list[Renamed], Field(validation_alias=AliasChoices("members", "users"))
    newer = pydantic.create_model("Team", id=(int, ...), members=members)
    old = open_table(engine, older, indexes={"mail": "users[].mail"})
    old.migrate()
    open_table(engine, newer).put(newer(id=1, members=[Renamed(id=7, email="ann@x")]))
    assert old.index("mail").count("ann@x") == 1


def test_a_type_that_forbids_a_former_name_is_refused_while_that_is_indexed(engine):
    class Strict(Renamed, extra="forbid"):
        pass

    open_table(engine, OldUser, unique={"mail": "mail"}).migrate()
    with pytest.raises(TableMismatch, match=r"'t:a1#'.*drop_index"):
        open_table(engine, Strict).put(Strict(id=1, email="ann@x"))


def test_a_put_that_an_index_of_another_kind_cannot_hold_is_no_bad_input(engine):
    numbered = make_dataclass("Numbered", [("id", int), ("email", int)])
    open_table(engine, User, **UNIQUE).migrate()
    with pytest.raises(TableMismatch, match=r"'t:a1#'.*index email.*drop_index\('email'\)"):
        open_table(engine, numbered).put(numbered(1, 5))


def test_a_computed_default_is_stored_before_it_is_indexed(engine):
    tokened = make_dataclass("Tokened", [("token", UUID, field(default_factory=uuid4))], bases=(Cart,))
    old, new = open_table(engine, Cart), open_table(engine, tokened, unique={"token": "token"})
    old.put(Cart(1))
    assert new.get(1).token != new.get(1).token
    with pytest.raises(InvalidRecord, match="migrate"):
        new.add_index("token")
    new.migrate()
    new.add_index("token")
    token = new.get(1).token
    old.put(Cart(1, [Line("a")]))
    assert new.index("token").get(token).lines == [Line("a")]
    with pytest.raises(TableMismatch, match="lacks the field token"):
        old.put(Cart(2))


def test_a_record_without_a_removed_field_is_read_only_by_programs_with_a_default_for_it(engine):
    requiring = open_table(engine, make_dataclass("Person", [("id", int), ("fax", str)]))
    defaulting = open_table(engine, make_dataclass("Person", [("id", int), ("fax", str, "")]))
    without_fax = make_dataclass("Person", [("id", int)])
    open_table(engine, without_fax).put(without_fax(1))
    assert defaulting.get(1).fax == ""
    with pytest.raises(InvalidRecord, match="fax"):
        requiring.get(1)


def test_a_changed_default_needs_a_migration(engine):
    def ranked(default):
        kind = make_dataclass("Ranked", [("rank", int, default)], bases=(Cart,))
        return open_table(engine, kind, indexes={"rank": "rank"})

    open_table(engine, Cart).put(Cart(1))
    ranked(1).add_index("rank")
    with pytest.raises(InvalidRecord, match="migrate"):
        ranked(2).index("rank").page(2)
    ranked(2).migrate()
    assert ranked(2).index("rank").count(2) == 1


def test_a_put_whose_json_would_hide_it_from_an_index_is_refused(engine):
    class Shouted(Validated):
        @field_serializer("email")
        def raised(self, email):
            return email.upper()

    with pytest.raises(TableMismatch, match="would be stored with other values for the index email"):
        open_table(engine, Shouted, **UNIQUE).put(Shouted(id=1, email="ann@x"))


# Records that do not fit


@dataclass
class Ticket:
    id: int
    queue: str = "main"
    state: str = "open"


@dataclass
class OldTicket(Ticket):
    state: Literal["open"] = "open"


class TicketModel(BaseModel):
    id: int
    queue: str
    state: str

    @field_validator("state")
    @classmethod
    def is_open(cls, state):
        if state != "open":
            raise ValueError(state)
        return state


@pytest.fixture
def tickets(engine):
    """Ticket 2 of 5 does not fit."""
    declared = {"indexes": {"queue": "queue"}}
    open_table(engine, Ticket, **declared).put_many(Ticket(n, state="secret" if n == 2 else "open") for n in range(5))
    return open_table(engine, OldTicket, **declared)


@pytest.mark.parametrize("kind", [OldTicket, TicketModel])
def test_the_error_names_the_record_and_the_field_but_no_value(engine, tickets, kind):
    table = open_table(engine, kind)
    with pytest.raises(InvalidRecord, match=r"'t:a2#' is not a valid \w+: the field state") as caught:
        table.get(2)
    assert "secret" not in f"{caught.value} {caught.value!r} {table.verify().problems}"
    assert table.delete(*caught.value.detail["key_values"]) and table.verify().ok


@pytest.mark.parametrize("index", [None, "queue"])
def test_an_invalid_record_affects_only_the_call_that_returns_it(tickets, index):
    reader, errors = tickets.index(index) if index else tickets, []
    first = reader.page(limit=2)
    with pytest.raises(InvalidRecord):
        reader.page(limit=2, after=first.next)
    second = reader.page(limit=2, after=first.next, on_invalid=errors.append)
    assert ([each.id for each in first.items + second.items], second.next, len(errors)) == ([0, 1, 3, 4], None, 1)
    scan = reader.scan()
    assert [next(scan).id, next(scan).id] == [0, 1]
    with pytest.raises(InvalidRecord):
        next(scan)
    assert [each.id for each in scan] == [3, 4] and reader.count() == 5


def test_an_invalid_record_gets_into_a_new_index_and_can_be_repaired(engine, tickets):
    table = open_table(engine, OldTicket, unique={"id": "id"})
    table.add_index("id")
    with pytest.raises(InvalidRecord):
        table.index("id").get(2)
    with pytest.raises(InvalidRecord, match=r"migrate\(repair="):
        table.migrate()
    with pytest.raises(InvalidRecord, match="Correct `repair`"):
        table.migrate(repair=lambda found: found)
    assert table.migrate(repair=lambda found: found | {"state": "open"}) == 1
    assert table.index("id").get(2) == replace(table.get(1), id=2)


def test_an_index_that_was_not_added_is_no_bad_input(engine, tickets):
    with pytest.raises(TableMismatch, match="add_index"):
        open_table(engine, Ticket, indexes={"state": "state"}).index("state").page()


class Color(Enum):
    RED = "red"

    @classmethod
    def _missing_(cls, value):
        return cls.RED


def test_an_enum_that_reads_other_values_is_compared_with_its_index(engine):
    older, newer = (msgspec.defstruct("Car", [("id", int), ("color", kind)]) for kind in (str, Color | None))
    engine.table(Table("cars", older, key="id", indexes={"color": "color"})).put(older(1, "crimson"))
    cars = engine.table(Table("cars", newer, key="id", indexes={"color": "color"}))
    with pytest.raises(InvalidRecord, match="migrate"):
        cars.index("color").page(Color.RED)
    assert cars.migrate() == cars.index("color").count(Color.RED) == 1
