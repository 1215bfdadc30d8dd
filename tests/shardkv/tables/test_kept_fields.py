"""A write erases a field only if the program asks for that, or it logs why."""

import json
import pickle
import re
from dataclasses import dataclass, field, make_dataclass
from uuid import UUID, uuid4

import msgspec
import pytest
from pydantic import AliasChoices, BaseModel, Field, model_validator

from shardkv import BatchTooLarge, Client, InvalidArgument, Table, TableMismatch
from shardkv.tables.blocking import writes
from tests.shardkv.tables.users import open_table


@dataclass
class Line:
    sku: str
    count: int = 1


@dataclass
class Order:
    id: int
    lines: list[Line] = field(default_factory=list)
    returns: list[Order] = field(default_factory=list)


A, B = {"sku": "a", "count": 1, "note": "A"}, {"sku": "b", "count": 1, "note": "B"}
STORED = {"id": 1, "lines": [A, B], "returns": [{"id": 2, "lines": [A], "returns": []}], "fax": "1", "invoice": "R"}


@pytest.fixture
def db(engine):
    """With a record whose further fields no later type has."""
    engine.put("t:a1#", json.dumps(STORED))
    return engine


def stored(db):
    return json.loads(db.get("t:a1#"))


def test_writes_keep_unknown_fields_and_warn_once_but_migrate_always_does(db, caplog):
    orders = open_table(db, Order)
    orders.update(1)
    orders.put(orders.get(1))
    assert stored(db) == STORED and len(caplog.messages) == 1
    orders.migrate()
    advice = "pass removed=['fax', 'invoice', 'lines.note', 'returns.lines.note'] to Table, and call migrate()."
    assert stored(db) == STORED and [message.endswith(advice) for message in caplog.messages] == [True, True]


def test_a_hotfix_after_a_rollback_keeps_the_fields_of_the_release(engine, caplog):
    first = make_dataclass("First", [("id", int), ("state", str)])
    second = make_dataclass("Second", [("invoice", str, "")], bases=(first,))
    hotfix = make_dataclass("Hotfix", [("id", int), ("state", str, "open")])
    open_table(engine, first).migrate()
    open_table(engine, second).put(second(1, "paid", "R-1"))
    open_table(engine, first).update(1, state="packed")
    assert not caplog.messages  # a later type has it
    open_table(engine, hotfix).update(1, state="sent")
    assert open_table(engine, second).get(1) == second(1, "sent", "R-1")


@pytest.mark.parametrize("path", ["lines.note", "lines[].note"])
def test_removed_erases_exactly_its_fields(db, path):
    table = pickle.loads(pickle.dumps(Table("t", Order, key="id", removed=["fax", path])))
    assert db.table(table).migrate() == 1
    lines = [{"sku": "a", "count": 1}, {"sku": "b", "count": 1}]
    assert stored(db) == {"id": 1, "lines": lines, "returns": STORED["returns"], "invoice": "R"}


def test_drop_unknown_erases_all(db, caplog):
    open_table(db, Order, drop_unknown=True).update(1, returns=[], lines=[Line("a")])
    assert stored(db) == {"id": 1, "lines": [{"sku": "a", "count": 1}], "returns": []} and not caplog.messages


@pytest.mark.parametrize("removed", ["lines", ["lines.sku"], ["returns.lines[].sku"], [1]])
def test_removed_refuses_a_field_of_the_type(removed):
    with pytest.raises(InvalidArgument, match="fields that Order lacks"):
        Table("t", Order, key="id", removed=removed)


def test_a_key_that_repair_deletes_stays_deleted(db):
    def repair(found):
        found["phone"] = found.pop("fax")
        return found

    open_table(db, make_dataclass("Called", [("id", int), ("phone", str)])).migrate(repair=repair)
    assert stored(db).keys() == {"id", "phone", "lines", "returns", "invoice"}


def test_a_key_that_repair_deletes_stays_if_an_index_would_miss_the_record_without_it(engine):
    first = make_dataclass("First", [("id", int), ("fax", str), ("token", UUID, field(default_factory=uuid4))])
    open_table(engine, first, indexes={"token": "token"}).put(record := first(1, "1"))
    called = open_table(engine, make_dataclass("Called", [("id", int), ("phone", str)]))
    assert called.migrate(repair=lambda found: {"id": found["id"], "phone": found["fax"]}) == 1
    assert stored(engine) == {"id": 1, "phone": "1", "token": str(record.token)}


def refused_to_lose(*names):
    return pytest.raises(TableMismatch, match=re.escape(f"removed={list(names)}"))


def test_an_ambiguous_list_loses_its_fields_only_if_they_are_removed(db):
    with refused_to_lose("lines.note"):
        open_table(db, Order).update(1, lines=[Line("b", 5)])
    assert stored(db) == STORED
    open_table(db, Order, removed=["lines.note"]).update(1, lines=[Line("b", 5)])
    assert stored(db)["lines"] == [{"sku": "b", "count": 5}] and "fax" in stored(db)


@pytest.mark.parametrize(("skus", "notes"), [("ba", ["B", "A"]), ("b", ["B"])])
def test_a_new_default_in_items_does_not_confuse_them(db, skus, notes):
    line = make_dataclass("Priced", [("price", int, 0)], bases=(Line,))
    open_table(db, make_dataclass("Cart", [("id", int), ("lines", list[line])])).update(1, lines=[*map(line, skus)])
    assert [each.get("note") for each in stored(db)["lines"]] == notes


def test_the_items_of_a_renamed_list_keep_their_fields(db):
    class Renamed(BaseModel):
        id: int
        items: list[Line] = Field(validation_alias=AliasChoices("items", "lines"))

    open_table(db, Renamed).update(1)
    assert stored(db)["items"] == [A, B] and "lines" not in stored(db)


def test_a_type_that_forbids_unknown_fields_erases_them_only_if_asked(db):
    strict = msgspec.defstruct("Strict", [("id", int)], forbid_unknown_fields=True)
    with refused_to_lose("fax", "invoice", "lines", "returns"):
        open_table(db, strict).put(strict(1))
    open_table(db, strict, drop_unknown=True).put(strict(1))
    assert stored(db) == {"id": 1}


def test_an_extra_field_that_is_deleted_or_removed_does_not_return(db):
    class Open(BaseModel, extra="allow"):
        id: int

    orders = open_table(db, Open, removed="returns")
    order = orders.get(1)
    del order.fax
    orders.put(order)
    assert stored(db).keys() == {"id", "lines", "invoice"}


@pytest.mark.parametrize("drop_unknown", [False, True])
def test_removed_also_erases_extra_fields_that_the_record_brings_along(db, drop_unknown):
    class OpenLine(BaseModel, extra="allow"):
        sku: str

    class Open(BaseModel, extra="allow"):
        id: int
        lines: list[OpenLine]

    orders = open_table(db, Open, removed=["fax", "lines.note"], drop_unknown=drop_unknown)
    order = orders.get(1)
    db.put("t:a1#", order.model_dump_json())  # so that the type alone would change nothing
    assert orders.migrate() == 1
    assert "fax" not in stored(db) and stored(db)["lines"] == [{"sku": "a", "count": 1}, {"sku": "b", "count": 1}]
    orders.put_many([order])
    assert stored(db).keys() == {"id", "lines", "returns", "invoice"} and "note" not in stored(db)["lines"][0]


def test_a_former_name_does_not_override_a_new_value(db):
    class Phoned(BaseModel):
        id: int
        phone: str

        @model_validator(mode="before")
        @classmethod
        def from_fax(cls, found):
            return found | {"phone": found["fax"]} if "fax" in found else found

    with refused_to_lose("fax"):
        open_table(db, Phoned).update(1, phone="2")
    orders = open_table(db, Phoned, removed="fax")
    orders.update(1, phone="2")
    assert orders.get(1).phone == "2" and "invoice" in stored(db)


def test_a_kept_field_does_not_make_a_record_too_large(db, monkeypatch):
    monkeypatch.setattr("shardkv.tables.kept_fields.DEFAULT_LIMITS", make_dataclass("Limits", ["value_bytes_max"])(40))
    with refused_to_lose("lines", "returns"):
        open_table(db, make_dataclass("Bare", [("id", int)])).update(1)


@pytest.mark.long
@pytest.mark.parametrize("in_transaction", [False, True])
def test_kept_fields_count_toward_a_transaction_and_a_load_divides_them(options, in_transaction):
    bare = make_dataclass("Bare", [("id", int)])
    with Client(**options, timeout=60) as client:
        for number in 1, 2, 3:
            client.put(f"t:a{number}#", json.dumps({"id": number, "photo": "x" * 12_000_000}))
        open_table(client, bare).load(map(bare, (1, 2, 3)))
        table = Table("t", bare, key="id")
        with pytest.raises(BatchTooLarge):
            if in_transaction:
                client.transact(lambda tx: [tx.table(table).put(bare(number)) for number in (1, 2, 3)])
            else:
                client.table(table).put_many(map(bare, (1, 2, 3)))
        assert "photo" in stored(client)


def test_only_the_first_put_with_an_unknown_field_reads_the_definition(options, monkeypatch):
    with Client(**options, timeout=60) as client:
        client.put("t:a1#", json.dumps(STORED))
        orders = open_table(client, Order)
        orders.update(1)
        monkeypatch.setattr(writes, "read_copy", None)
        orders.update(1)
        assert stored(client) == STORED


@dataclass(frozen=True, slots=True)
class Account:
    id: int
    name: str
    token: UUID = field(init=False, default_factory=uuid4)
    logins: int = field(init=False, default=0)
    label: str = field(init=False, default="")

    def __post_init__(self):
        object.__setattr__(self, "label", f"{self.name} {self.logins}")


def test_update_keeps_the_fields_that_init_does_not_take_and_derives_the_others(engine):
    accounts = open_table(engine, Account)
    accounts.put(account := Account(1, "Ann"))
    accounts.update(1, logins=7)
    changed = accounts.update(1, name="Amy")
    assert (changed.token, changed.logins, changed.label) == (account.token, 7, "Amy 7") and accounts.get(1) == changed


def test_update_derives_the_fields_of_a_struct_with_any_version_of_msgspec(engine):
    class Priced(msgspec.Struct, rename="upper"):
        id: int
        net: int
        gross: int = 0

        def __post_init__(self):
            self.gross = 2 * self.net

    prices = open_table(engine, Priced)
    prices.put(Priced(1, 10))
    assert prices.update(1, net=20).gross == 40
