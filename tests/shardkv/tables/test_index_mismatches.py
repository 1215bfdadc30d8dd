"""A record that a type reads with other values than its index has fails only the calls that concern it."""

import random

import pytest

from shardkv import AuthError, Client, InvalidRecord, KeyspaceFull, Table, UniqueViolation
from shardkv.tables.blocking import index_validation, pending_validations
from shardkv_node.engine import Engine
from tests.shardkv.tables.users import UNIQUE, User, Validated, open_table

DECLARED = {"indexes": {"any": "email"}, **UNIQUE}


def outcomes(read, *values, **options):
    """Return the ids of a scan or page in its order, those of errors negated."""
    found = []
    result = read(*values, on_invalid=lambda error: found.append(-error.detail["key_values"][0]), **options)
    for user in getattr(result, "items", result):
        found.append(user.id)
    return found


@pytest.fixture(params=["before the comparison", "after it"])
def users(request, engine):
    """The table of a new program. Of its three records, it misreads the first."""
    new = open_table(engine, Validated, **DECLARED)
    if request.param == "after it":
        new.add_indexes()
    old = open_table(engine, User, **DECLARED)
    old.put_many(User(id=number, email=email) for number, email in enumerate(["Bob@x", "ann@x", "cy@x"], 1))
    return new


def test_only_the_stored_and_the_read_values_raise(users, caplog):
    unique, plain = users.index("email"), users.index("any")
    for email in ("Bob@x", "bob@x"):
        for call in (unique.get, plain.page, plain.count):
            with pytest.raises(InvalidRecord, match="t:a1#"):
                call(email)
    for records in ([4], range(4, 20)):
        with pytest.raises(InvalidRecord, match="t:a1#"):
            users.put_many(Validated(id=number, email="bob@x" if number == 4 else f"{number}") for number in records)
    users.put(Validated(id=4, email="dan@x"))
    assert (unique.get("ann@x").id, unique.get("eve@x"), plain.count(start="c")) == (2, None, 2)
    assert outcomes(plain.scan, start="a") == [2, -1, 3, 4]
    assert outcomes(plain.scan, reverse=True) == [4, 3, -1, 2]
    users.add_indexes()
    assert caplog.text.count("'t:a1#' is stored with other values") == 2


def test_a_repair_or_a_delete_ends_the_errors(engine, users):
    assert users.index("email").get("ann@x")
    assert engine.get("t:a1#") == b'{"id":1,"email":"Bob@x"}'  # a reader does not repair it
    users.put(users.get(1))
    assert users.index("email").get("bob@x").id == 1 and users.index("email").get("Bob@x") is None
    with pytest.raises(UniqueViolation):
        users.put(Validated(id=4, email="bob@x"))
    open_table(engine, User, **DECLARED).put(User(id=1, email="BOB@x"))
    with pytest.raises(InvalidRecord):
        users.index("email").get("bob@x")
    users.delete(1)
    users.put(Validated(id=4, email="bob@x"))


def test_the_validation_of_a_mismatched_record_stays_until_it_is_migrated(engine, users):
    users.add_indexes()
    assert engine.count(prefix="t:!note") == 2
    users.migrate()
    users.add_indexes()
    open_table(engine, User, **DECLARED).update(2)  # so that readers check the pending validations again
    users.add_indexes()
    assert engine.count(prefix="t:!note") == 0


@pytest.mark.blocking_only
def test_a_repair_does_not_make_a_client_compare_the_other_records_of_its_validation_again(engine, monkeypatch):
    new = open_table(engine, Validated, **UNIQUE)
    new.add_indexes()
    open_table(engine, User, **UNIQUE).put_many([User(id=1, email="Ann@x"), User(id=2, email="Bob@x")])
    new.add_indexes()
    new.update(1)
    monkeypatch.setattr(pending_validations, "mismatch_positions", None)
    assert new.index("email").count("ann@x") == new.index("email").count("ann@x") == 1


def test_a_repair_in_a_transaction_counts_only_there(engine, users):
    def repair_and_fail(tx):
        table = open_table(tx, Validated, **DECLARED)
        table.update(1, email="rob@x")
        table.put(Validated(id=4, email="bob@x"))
        raise LookupError

    users.add_indexes()
    with pytest.raises(LookupError):
        engine.transact(repair_and_fail)
    with pytest.raises(InvalidRecord):
        users.index("email").get("bob@x")


@pytest.mark.blocking_only
@pytest.mark.parametrize("reverse", [False, True])
def test_pages_of_any_size_have_each_record_or_its_error_in_its_place(engine, reverse):
    rng = random.Random(1)
    emails = {number: rng.choice(["a", "a", "A", "b", "B", "B", "c"]) for number in range(1, 41)}
    open_table(engine, User, indexes={"any": "email"}).load(User(id=each, email=emails[each]) for each in emails)
    users = open_table(engine, Validated, indexes={"any": "email"})
    users.add_indexes()
    for number in rng.sample([*emails], 15):  # the client still remembers these as mismatched
        emails[number] = users.update(number).email
    order = sorted(emails, key=lambda number: (emails[number].lower(), number), reverse=reverse)
    for limit in (1, 2, 7, 50):
        found, errors, token = [], set(), ""
        while token is not None:
            on_invalid = lambda error: errors.add(error.detail["key_values"][0])  # noqa: E731, B023
            page = users.index("any").page(start="a", reverse=reverse, limit=limit, after=token, on_invalid=on_invalid)
            found += [user.id for user in page.items]
            token = page.next
        assert found == [number for number in order if emails[number].islower()]
        assert errors == {number for number in order if emails[number].isupper()}
    expected = [number if emails[number].islower() else -number for number in order]
    assert outcomes(users.index("any").scan, start="a", reverse=reverse) == expected


def test_another_client_learns_of_a_mismatched_record_without_a_comparison(options, monkeypatch):
    with Client(**options, timeout=60) as first, Client(**options, timeout=60) as second:
        open_table(first, User, **UNIQUE).put_many([User(id=1, email="Ann@x"), User(id=2, email="bob@x")])
        assert open_table(first, Validated, **UNIQUE).index("email").get("bob@x")
        monkeypatch.setattr(index_validation, "compare_records", None)
        with pytest.raises(InvalidRecord):
            open_table(second, Validated, **UNIQUE).index("email").get("ann@x")


def refuse_writes(monkeypatch, error):
    def refuse(*arguments, **options):
        raise error("Refused.")

    for method in ("put", "write"):
        monkeypatch.setattr(Engine, method, refuse)


@pytest.mark.blocking_only
def test_a_reader_that_cannot_delete_validations_compares_each_once(engine, monkeypatch):
    new = open_table(engine, Validated, **UNIQUE)
    new.add_indexes()
    for number in range(5):
        open_table(engine, User, **UNIQUE).put(User(id=number, email=f"{number}@x"))
    refuse_writes(monkeypatch, AuthError)
    assert new.index("email").get("1@x") and engine.count(prefix="t:!note") == 5
    monkeypatch.setattr(pending_validations, "mismatch_positions", None)
    assert new.index("email").get("1@x")


@pytest.mark.blocking_only
@pytest.mark.parametrize("error", [AuthError, KeyspaceFull])
def test_a_reader_whose_bookkeeping_is_refused_compares_all_records_once(engine, monkeypatch, error):
    old = open_table(engine, User, **UNIQUE)
    old.put_many([User(id=1, email="Ann@x"), User(id=2, email="bob@x")])
    by_email = engine.table(Table("t", Validated, key="id", **UNIQUE)).index("email")
    with monkeypatch.context() as patch:
        refuse_writes(patch, error)
        assert by_email.get("bob@x")
        patch.setattr(index_validation, "compare_records", None)
        with pytest.raises(InvalidRecord):
            by_email.get("ann@x")
    if error is KeyspaceFull:  # with room, it requests pending validations after all
        old.put(User(id=3, email="Cy@x"))
        with pytest.raises(InvalidRecord):
            by_email.get("cy@x")
