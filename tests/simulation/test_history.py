"""A command that has failed excuses a wrong result only if the metadata shows its effect."""

from itertools import count
from types import SimpleNamespace

import pytest

from tests.simulation.checks.history import Action, History
from tests.simulation.world import scheduler


@pytest.fixture
def history(monkeypatch):
    monkeypatch.setattr(scheduler, "findings", [])
    monkeypatch.setattr(scheduler, "peek", count(1).__next__)
    history = History()
    show_keyspace(history, first_id=1)
    history.add(b"key", Action("incr", "other"), 1, scheduler.peek())
    history.add_failure(Action("put", "other"), scheduler.peek(), "new_keyspace")
    return history


def show_keyspace(history, first_id):
    keyspace = SimpleNamespace(first_id=first_id, dropped=False, partition="hash")
    history.observe(SimpleNamespace(keyspace_documents={"other": keyspace}))


def findings_if_the_key_is_gone(history):
    history.add(b"key", Action("get", "other"), None, scheduler.peek())
    history.check()
    return scheduler.findings


def test_a_refused_command_excuses_nothing(history):
    assert findings_if_the_key_is_gone(history)


def test_a_failed_command_may_take_effect_later(history):
    show_keyspace(history, first_id=2)
    assert not findings_if_the_key_is_gone(history)


def test_its_excuse_ends_once_the_keyspace_is_new(history):
    show_keyspace(history, first_id=2)
    history.end_events("other")
    history.add(b"key", Action("put", "other", b"value"), None, scheduler.peek())
    assert findings_if_the_key_is_gone(history)
