"""What `Admin` reports if the time for its retries runs out."""

from __future__ import annotations

import time

import pytest

from shardkv import Admin
from shardkv.client.blocking.connection import BlockingConnection
from shardkv.errors import MetadataUnavailable
from shardkv.wire.frames import Call
from tests.shardkv.client.dict_router import DictRouter


class SlowCluster(DictRouter):
    """Refuses the first request, and answers the next ones too late."""

    def _call(self, call: Call) -> object:
        return {"jobs": []}


def test_a_last_attempt_without_an_answer_does_not_hide_the_cause() -> None:
    with SlowCluster() as router, Admin(router.address, timeout=0.5) as admin:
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
