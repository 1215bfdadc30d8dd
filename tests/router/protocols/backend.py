"""A stand-in for what a Redis session needs of a router."""

from collections import Counter
from types import SimpleNamespace
from weakref import WeakValueDictionary

from shardkv.servers.config import RouterSection
from shardkv.topology.view import Topology
from shardkv.transactions.read_watermarks import ReadWatermarks
from shardkv.wire.redis import RedisTotals


def redis_server():
    return SimpleNamespace(
        backend=SimpleNamespace(options=RouterSection(), renewals=0, topology=Topology()),
        connection_ids=iter([1]),
        totals=RedisTotals(),
        keys_in_use=Counter(),
        count_hits=lambda _: None,
        clients={},
        coalescers=WeakValueDictionary(),
        watermarks=ReadWatermarks(),
        subscriptions=None,
    )
