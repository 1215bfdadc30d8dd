"""With --rotate-ends, the lock of `follow` is renewed under changing names, and still excludes other processes."""

import json
from collections import Counter
from contextlib import contextmanager

import pytest

from shardkv import StoreLocked
from shardkv.backup.location import s3_lease
from shardkv.backup.location.changes_format import FOLLOW_LOCK
from shardkv.backup.location.repository import open_objects
from tests.worlds.following import following
from tests.worlds.s3_mock import LOCATION

LOCK = f"kv/{FOLLOW_LOCK}"


@pytest.fixture
def renewers(monkeypatch):
    """The functions that renew each lease. Every holder seems to run on another machine."""
    found = []
    monkeypatch.setattr(s3_lease, "repeat_in_background", lambda renew, _: found.append(renew) or (lambda: None))
    monkeypatch.setattr(s3_lease, "_pid_space", lambda: "")
    monkeypatch.setattr(s3_lease, "POLL_INTERVAL_S", 0)
    return found


@contextmanager
def locked(on_wait=lambda progress: None):
    with open_objects(LOCATION, on_wait).locked(FOLLOW_LOCK, rotates=True) as check:
        yield check


def test_the_lock_is_rewritten_once_in_many_renewals_and_leaves_nothing(s3, renewers, monkeypatch):
    monkeypatch.setattr(s3_lease, "SIDE_RENEWALS_MAX", 4)
    puts = Counter()
    s3.fault = lambda method, key: puts.update([key] * (method == "PUT"))
    with locked() as check:
        for _ in range(13):
            renewers[0](), check()
        assert json.loads(s3.objects[LOCK][0])["lease_s"] == 86_400, "0.9.0 would take it over"
    assert puts.pop(LOCK) == 3 and sorted(puts.values()) == [3, 4, 4] and not s3.objects


def test_another_process_takes_it_only_after_the_renewals_have_ended(s3, renewers):
    with locked() as check:
        s3.ahead_s += 1000
        renewers[0]()
        with pytest.raises(StoreLocked), locked(on_wait=lambda progress: renewers[0]()):
            pass
        check()
        s3.ahead_s += s3_lease.LEASE_S + 5
        with locked():
            renewers[0]()
            with pytest.raises(StoreLocked):
                check()
            assert [*s3.objects] == [LOCK]


def test_a_lock_that_was_never_renewed_expires_in_the_usual_time(s3, renewers):
    with locked():
        s3.ahead_s += s3_lease.LEASE_S + 5
        with locked() as check:
            check()


def test_a_late_renewal_rewrites_the_lock_so_that_a_takeover_in_flight_fails(s3, renewers, monkeypatch):
    with locked():
        before = s3.objects[LOCK][0]
        renewers[0]()
        assert s3.objects[LOCK][0] == before
        monkeypatch.setattr(s3_lease, "LEASE_S", 0)
        renewers[0]()
        assert s3.objects[LOCK][0] != before


@pytest.mark.parametrize("rotates", [True, False])
def test_follow_rotates_its_lock_only_with_the_option(world, s3, rotates):
    with following(world, LOCATION, rotate_ends=rotates):
        assert json.loads(s3.objects[LOCK][0])["rotates"] == rotates
