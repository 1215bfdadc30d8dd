"""What `Admin` reports if the time for its retries runs out."""

import time
from functools import partial
from types import SimpleNamespace

import pytest

from shardkv import Admin
from shardkv.admin import Status, admin_connection
from shardkv.client.blocking.connection import BlockingConnection
from shardkv.errors import DeadlineExceeded, MetadataUnavailable
from shardkv.wire.frames import Call
from tests.shardkv.client.dict_router import DictRouter


class SlowCluster(DictRouter):
    """Refuses the first request, and answers the next ones too late."""

    def _call(self, call: Call) -> object:
        return {"jobs": []}


def test_a_last_attempt_without_an_answer_does_not_hide_the_cause() -> None:
    with SlowCluster() as router, Admin(router.address, timeout=1.5) as admin:
        router.refusals = [MetadataUnavailable("etcd has no majority.")]
        router.delay_s = lambda asked: 5.0
        with pytest.raises(MetadataUnavailable, match="no majority"):
            admin.jobs()


def test_a_last_attempt_without_time_to_connect_does_not_blame_the_router(monkeypatch) -> None:
    def open_late(address, *, deadline, connect=BlockingConnection.open, **options):
        time.sleep(max(0, deadline - time.monotonic()))
        return connect(address, deadline=deadline, **options)

    with SlowCluster() as router, Admin(router.address, timeout=1) as admin:
        admin.jobs()
        router.refusals = [MetadataUnavailable("etcd has no majority.")]
        monkeypatch.setattr(BlockingConnection, "open", open_late)
        with pytest.raises(MetadataUnavailable, match="no majority"):
            admin.jobs()


def test_a_query_without_an_answer_has_no_unknown_outcome(monkeypatch) -> None:
    monkeypatch.setattr("shardkv.transport.serving.server.SWEEP_INTERVAL_S", 3600)  # or the router may time out first
    with SlowCluster() as router, Admin(router.address, timeout=30) as admin:
        admin.jobs()
        router.delay_s = lambda asked: 5.0
        with pytest.raises(DeadlineExceeded, match="No answer to jobs"):
            admin._connection.query("jobs", list, timeout_s=0.2)
        router.delay_s = lambda asked: 0.0


@pytest.mark.parametrize("error", [DeadlineExceeded("Late."), MetadataUnavailable("Down.")])
@pytest.mark.parametrize("wait", ["job", "joined"])
def test_a_wait_outlasts_an_outage_until_its_own_timeout(wait, error, monkeypatch) -> None:
    done = SimpleNamespace(name="node-4", state="serving", ended=True)
    failures = [error, error]

    def query(*arguments, **options):
        if failures:
            raise failures.pop()
        return [done]

    with SlowCluster() as router, Admin(router.address) as admin:
        monkeypatch.setattr(admin._connection, "query", query)
        call = partial(admin.wait_job, 1) if wait == "job" else partial(admin.wait_joined, "node-4")
        assert call(timeout=60) is done
        failures += [error] * 1000
        with pytest.raises(type(error)):
            call(timeout=0.05)


def test_a_long_timeout_is_enough_for_slow_answers(monkeypatch) -> None:
    monkeypatch.setattr(admin_connection, "ATTEMPT_TIMEOUT_S", 0.02)
    with SlowCluster() as router, Admin(router.address, timeout=6) as admin:
        admin.jobs()
        router.delay_s = lambda asked: 0.1
        assert admin.jobs() == []


def test_wait_ready_gives_a_slow_status_more_time(monkeypatch) -> None:
    ready = Status("cluster", 1, [], [], [])

    def query(*arguments, timeout_s, **options):
        if timeout_s < 15:
            raise DeadlineExceeded("Late.")
        return ready

    with SlowCluster() as router, Admin(router.address) as admin:
        monkeypatch.setattr(admin._connection, "query", query)
        assert admin.wait_ready(timeout=25) == ready
