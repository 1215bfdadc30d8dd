"""How long a publisher of Celery waits for a cluster that is down."""

import time
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest
from kombu.exceptions import OperationalError

from shardkv import Client, DeadlineExceeded, ShardKVError
from shardkv.contrib.celery import outages
from shardkv.contrib.celery.outages import PROBE_TIMEOUT_S, OutageBreaker
from tests.worlds.wired_cluster import WiredCluster


class FakeClient:
    def __init__(self):
        self.is_down = True
        self.calls = []

    def request(self, key="ping", timeout=None):
        self.calls.append((key, timeout))
        if self.is_down:
            raise DeadlineExceeded("No answer.")

    exists = ping = request


def test_after_a_timeout_only_short_reads_wait_until_the_cluster_is_back(monkeypatch):
    db = FakeClient()
    breaker = OutageBreaker(db)
    for place in ("a", "b"):
        with pytest.raises(DeadlineExceeded):
            breaker.call(place, lambda: db.request("write"))
    db.is_down = False
    breaker.ping(4)
    breaker.call("a", lambda: db.request("write"))
    later = time.monotonic() + outages.OPEN_S
    monkeypatch.setattr(outages, "time", SimpleNamespace(monotonic=lambda: later))
    breaker.call("a", lambda: db.request("write"))
    short = [(key, PROBE_TIMEOUT_S) for key in ("b", "ping", "a")]
    assert db.calls == [("write", None), *short, ("write", None), ("write", None)]


def test_steady_calls_do_not_keep_a_breaker_open_on_a_cluster_that_is_only_slow(monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(outages, "time", clock)
    db = FakeClient()  # it answers no short read in time
    breaker = OutageBreaker(db)
    with pytest.raises(DeadlineExceeded):
        breaker.call("a", db.request)
    written_at = []
    for second in range(1, 63):
        clock.now = second
        with suppress(DeadlineExceeded):
            written_at.append(breaker.call("a", clock.monotonic))
    assert written_at == [60, 61, 62]


def record_failed_timeouts(monkeypatch):
    """Return a list that gets the timeout of each call of a client that fails from now on."""
    timeouts_s = []
    drive = Client._drive

    def recording(db, calls, timeout_s, *arguments):
        try:
            drive(db, calls, timeout_s, *arguments)
        except ShardKVError:
            timeouts_s.append(timeout_s)
            raise

    monkeypatch.setattr(Client, "_drive", recording)
    return timeouts_s


@pytest.mark.long
@pytest.mark.parametrize("process", ["node-1", "router-1"])
def test_delay_fails_soon_after_one_timeout_and_works_again_after_the_outage(new_world, tmp_path, monkeypatch, process):
    with closing(WiredCluster(tmp_path, partition="hash", nodes=1, routers=1, config="")) as cluster:
        cluster.start()
        world = new_world(f"shardkv://{cluster.addresses[0]}", broker_transport_options={"timeout": 8})
        world.send("add", 1, 1)
        for name in {"node-1", process}:
            cluster.kill(name)
        timeouts_s = record_failed_timeouts(monkeypatch)
        started_at = time.monotonic()
        with pytest.raises(OperationalError):
            world.send("add", 1, 1)
        assert time.monotonic() - started_at > 7
        assert timeouts_s[0] == 8
        assert set(timeouts_s[1:]) == {PROBE_TIMEOUT_S}
        assert sum(timeouts_s[1:]) <= 4
        for name in {"node-1", process}:
            cluster.restart(name)
        assert world.counts() == {"ready": 1}
        world.send("add", 1, 1)
        assert world.counts() == {"ready": 2}
