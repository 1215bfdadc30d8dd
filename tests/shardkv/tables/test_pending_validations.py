"""Old code writes beside a program with a new validator: no record is hidden, and none is compared twice."""

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from shardkv import Client, DiskFull, InvalidRecord, Table, UniqueViolation
from shardkv.tables.blocking import index_validation, pending_validations
from shardkv_node.engine import Engine
from tests.shardkv.tables.users import UNIQUE, User, Validated, open_table
from tests.worlds.table_formats import empty_format_1


@pytest.fixture(params=["engine", pytest.param("format 1", marks=pytest.mark.long), "format 2"])
def deploy(request):
    """A store, and the table of an old and of a new program. The new one has compared all records."""
    declared = {"indexes": {"any": ("email", "id")}, **UNIQUE}
    if request.param == "engine":
        stores = [request.getfixturevalue("engine")] * 2
    else:
        stores = [Client(**request.getfixturevalue("options"), timeout=60) for _ in range(2)]
        for each in stores:
            request.addfinalizer(each.close)
    if request.param == "format 1":
        stores[0].put_many(empty_format_1(Table("t", User, key="id", **declared)))
    old, new = open_table(stores[0], User, **declared), open_table(stores[1], Validated, **declared)
    old.put(User(id=1, email="bob@x"))
    assert new.index("email").get("bob@x") and new.index("any").count() == 1
    return stores[0], old, new


def states(db):
    readings = json.loads(db.get("t:!definition"))["history"].get("readings", {})
    return [reading["state"] for reading in readings.values()]


def test_a_value_that_old_code_stores_after_the_comparison_is_not_hidden(deploy):
    _, old, new = deploy
    old.put(User(id=2, email="Ann@x"))
    for call in (
        lambda: new.index("email").get("ann@x"),
        lambda: new.index("any").page("ann@x"),
        lambda: new.put(Validated(id=3, email="ann@x")),
    ):
        with pytest.raises(InvalidRecord, match=r"'t:a2#' is stored with other values .* migrate\(\)"):
            call()
    assert new.migrate() == 1
    assert [new.index("email").get("ann@x")] == new.index("any").page("ann@x").items == [new.get(2)]


def test_values_that_agree_cause_no_refusal_no_rescan_and_one_change_of_the_definition(deploy, monkeypatch):
    db, old, new = deploy
    monkeypatch.setattr(index_validation, "compare_records", None)
    versions = set()
    for number in range(2, 6):
        old.put(User(id=number, email=f"{number}@x"))
        new.put(Validated(id=-number, email=f"-{number}@x"))
        assert new.index("any").count(f"{number}@x") == 1
        versions.add(db.get("t:!definition", with_version=True)[1])
    assert len(versions) == 1 and not db.count(prefix="t:!note") and new.verify().ok


def test_readers_stop_checking_when_old_code_has_stopped_and_notice_its_return(deploy, monkeypatch):
    db, old, new = deploy
    monkeypatch.setattr(index_validation, "QUIET_CHECKS", 2)
    old.put(User(id=2, email="cy@x"))
    assert new.index("email").get("cy@x") and states(db) == ["shared", "shared"]
    assert new.index("email").get("cy@x") and new.index("email").get("cy@x")
    assert states(db) == ["alone", "shared"]
    with monkeypatch.context() as patch:
        patch.setattr(index_validation, "compare_pending", None)
        assert new.index("email").get("cy@x")
    old.update(2, email="Cy@x")
    with pytest.raises(InvalidRecord):
        new.index("email").get("cy@x")


@pytest.mark.blocking_only
def test_a_write_behind_the_comparison_is_noticed(engine, monkeypatch):
    def write_behind(*arguments, compare=index_validation.compare_records):
        yield from compare(*arguments)
        old.put(User(id=0, email="Ann@x"))

    old = open_table(engine, User, **UNIQUE)
    old.put(User(id=1, email="bob@x"))
    monkeypatch.setattr(index_validation, "compare_records", write_behind)
    with pytest.raises(InvalidRecord, match="t:a0#"):
        open_table(engine, Validated, **UNIQUE).index("email").get("ann@x")


def test_a_transform_whose_validations_pile_up_is_removed_and_compared_again(deploy, monkeypatch):
    db, old, new = deploy
    monkeypatch.setattr(pending_validations, "SAMPLE", b"")
    monkeypatch.setattr(pending_validations, "SAMPLES_MAX", 2)
    for _ in range(3):
        old.put(User(id=2, email="Ann@x"))
    assert not states(db) and not db.count(prefix="t:!note")
    with pytest.raises(InvalidRecord):
        new.index("email").get("ann@x")


def test_drop_deletes_the_validations_but_no_key_of_another_program(deploy):
    db, old, new = deploy
    old.put(User(id=2, email="cy@x"))
    db.put("t:!note~mine", "")
    assert new.verify().ok and new.drop() == 2
    assert list(db.scan(keys_only=True)) == [b"t:!note~mine"]


@dataclass
class Plain:
    id: int
    text: str


@dataclass
class Stripped(Plain):
    def __post_init__(self):
        self.text = self.text.strip()


@pytest.mark.long
def test_a_transaction_is_the_first_to_read_several_indexes(options):
    def count_all(tx):
        return [open_table(tx, Stripped, indexes=indexes).index(name).count() for name in indexes]

    indexes = dict.fromkeys("abcd", "text")
    with Client(**options, timeout=60) as db:
        db.table(Table("t", Plain, key="id", indexes=indexes)).put(Plain(1, "text"))
        assert db.transact(count_all) == [1] * 4


def after_the_next_check(monkeypatch, action):
    """Stand for a program that freezes just after it has looked for pending validations."""

    def check_and_act(*arguments, check=index_validation.compare_pending):
        monkeypatch.setattr(index_validation, "compare_pending", check)
        had_pending = check(*arguments)
        action()
        return had_pending

    monkeypatch.setattr(index_validation, "compare_pending", check_and_act)


def in_another_thread(function):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(function).result()


@pytest.mark.parametrize("call", ["put", "get"])
def test_a_unique_value_that_old_code_respells_during_a_call_is_not_free(deploy, monkeypatch, call):
    _, old, new = deploy
    old.put(User(id=3, email="cy@x"))
    assert new.index("email").get("cy@x")
    after_the_next_check(monkeypatch, lambda: in_another_thread(lambda: old.update(1, email="Bob@x")))
    with pytest.raises((InvalidRecord, UniqueViolation)):
        new.put(Validated(id=2, email="bob@x")) if call == "put" else new.index("email").get("bob@x")


def test_a_reader_of_format_1_notices_that_a_state_has_changed_and_returned(options, monkeypatch):
    with Client(**options, timeout=60) as first, Client(**options, timeout=60) as second:
        first.put_many(empty_format_1(Table("t", User, key="id", **UNIQUE)))
        idle, busy = (open_table(db, Validated, **UNIQUE) for db in (first, second))
        old = open_table(second, User, **UNIQUE)
        busy.add_index("email")
        old.migrate()  # so that its type is in the definition
        assert idle.index("email").count() == 0
        old.put(User(id=1, email="bob@x"))
        assert busy.index("email").count() == 1
        monkeypatch.setattr(index_validation, "_is_quiet", lambda *arguments, had_pending: not had_pending)
        after_the_next_check(monkeypatch, lambda: old.put(User(id=2, email="Ann@x")))
        for table in busy, idle:
            with pytest.raises(InvalidRecord):
                table.index("email").page("ann@x")


@pytest.mark.blocking_only
def test_the_puts_of_a_transaction_share_their_validations(engine, monkeypatch):
    def put_all(tx):
        for number in range(7):
            open_table(tx, User, **UNIQUE).put(User(id=number, email=f"{number}@x"))

    monkeypatch.setattr(pending_validations, "RECORDS_PER_VALIDATION", 3)
    open_table(engine, Validated, **UNIQUE).add_index("email")
    engine.transact(put_all)
    noted = sorted(value for _, value in engine.scan(prefix="t:!note"))
    assert noted == [b"a0#\na1#\na2#", b"a3#\na4#\na5#", b"a6#"]


@pytest.mark.blocking_only
def test_an_index_is_read_while_its_validations_cannot_be_deleted(engine, monkeypatch):
    def refuse(*arguments, **options):
        raise DiskFull("The disk is read-only.")

    new = open_table(engine, Validated, **UNIQUE)
    new.add_index("email")
    open_table(engine, User, **UNIQUE).put(User(id=1, email="bob@x"))
    monkeypatch.setattr(Engine, "write", refuse)
    assert new.index("email").get("bob@x").id == 1
    assert engine.count(prefix="t:!note") == 1
