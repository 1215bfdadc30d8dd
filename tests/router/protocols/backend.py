"""A stand-in for what the text protocols need of a router."""

from __future__ import annotations

from types import SimpleNamespace

from shardkv.control.state.features import FeatureGate
from shardkv.server.config import RouterSection
from shardkv.transactions.marks import Marks
from shardkv.wire.redis import RedisTotals


def backend():
    return SimpleNamespace(
        connection_ids=iter([1]),
        features=FeatureGate(),
        options=RouterSection(),
        redis=SimpleNamespace(totals=RedisTotals(), marks=Marks(), audiences=None),
    )
