"""Beside many pending validations that stay, a reader follows only the new ones, and still misses none."""

from concurrent.futures import ThreadPoolExecutor
from importlib import import_module

import pytest

from shardkv import CursorExpired, InvalidRecord, Overloaded
from tests.shardkv.tables.users import UNIQUE, User, Validated, open_table
from tests.worlds.forms import clients_in

pytestmark = pytest.mark.both_forms


@pytest.fixture
def twin(form):
    return "aio" if form == "asyncio" else "blocking"


@pytest.fixture
def calls(twin, monkeypatch):
    """The scans and watches of the feed. A watch is refused while the list has "refuse", and a scan with "fail"."""
    module = import_module(f"shardkv.tables.{twin}.validation_feed")
    monkeypatch.setattr(module, "WATCH_PENDING_MIN", 4)
    monkeypatch.setattr(module, "WATCH_WAIT_S", 60)
    feed = module.AsyncTableValidationFeed if twin == "aio" else module.TableValidationFeed
    calls = []

    class Spy:
        def __init__(self, store):
            self.store = store

        def __getattr__(self, name):
            if name in ("scan", "watch"):
                calls.append(name)
            if (name == "watch" and "refuse" in calls) or (name == "scan" and "fail" in calls):
                raise Overloaded("Too many requests.")
            return getattr(self.store, name)

    monkeypatch.setattr(feed, "fetch_new", lambda self, store, read=feed.fetch_new: read(self, Spy(store)))
    return calls


@pytest.fixture
def deploy(options, form, calls):
    """A client, the table of an old program, and that of a new one which has found mismatches in four validations."""
    with clients_in(form) as connect:
        db = connect(**options, timeout=60)
        old, new = open_table(db, User, **UNIQUE), open_table(connect(**options, timeout=60), Validated, **UNIQUE)
        new.add_indexes()
        for number in range(4):
            old.put(User(id=number, email=f"{number}@X"))
        assert new.index("email").count("nobody") == 0
        calls.clear()
        yield db, old, new


def put_and_read(old, new, number):
    old.put(User(id=number, email=f"{number}@X"))
    with pytest.raises(InvalidRecord, match=f"t:[ab]{number}#"):
        new.index("email").page(f"{number}@x")


def test_each_page_knows_of_the_last_write_without_a_scan(deploy, calls):
    _, old, new = deploy
    put_and_read(old, new, 4)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda number: put_and_read(old, new, number), range(5, 25)))
    assert calls == ["watch", "scan"]


def test_the_validations_of_repaired_records_are_deleted_and_scans_return(deploy, calls):
    db, old, new = deploy
    put_and_read(old, new, 4)
    new.update(4)
    for _ in range(2):
        assert new.index("email").count(start="4") == 1
    assert db.count(prefix="t:!note") == 4
    new.migrate()
    for _ in range(3):
        assert new.index("email").count() == 5
    assert not db.count(prefix="t:!note") and calls == ["watch", "scan", "scan", "scan"]


def test_a_watch_that_has_missed_changes_is_replaced(deploy, calls, twin, monkeypatch):
    _, old, new = deploy
    put_and_read(old, new, 4)

    def expire(*arguments):
        raise CursorExpired("It has fallen behind.")

    with monkeypatch.context() as patch:
        patch.setattr(f"shardkv.client.{twin}.watch.{'Async' * (twin == 'aio')}Watch.poll", expire)
        put_and_read(old, new, 5)
    put_and_read(old, new, 6)
    assert calls == ["watch", "scan"] * 2


def test_a_reader_whose_watch_is_refused_keeps_scanning(deploy, calls):
    _, old, new = deploy
    calls.append("refuse")
    for number in 4, 5:
        put_and_read(old, new, number)
    assert calls == ["refuse", "watch", "scan", "scan"]


def test_a_failed_scan_closes_the_watch_that_was_opened_for_it(deploy, calls, twin, monkeypatch):
    _, old, new = deploy
    watch = getattr(import_module(f"shardkv.client.{twin}.watch"), f"{'Async' * (twin == 'aio')}Watch")
    monkeypatch.setattr(watch, "close", lambda self, close=watch.close: calls.append("close") or close(self))
    calls.append("fail")
    with pytest.raises(Overloaded):
        new.index("email").count("nobody")
    assert calls == ["fail", "watch", "scan", "close"]
    calls.clear()
    put_and_read(old, new, 4)
