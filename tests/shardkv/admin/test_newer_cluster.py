"""`Admin` with a cluster of a newer version, whose replies have fields that this version does not know."""

import msgspec

from shardkv import Admin
from shardkv.wire.frames import Call
from tests.shardkv.client.dict_router import DictRouter


class NewerCluster(DictRouter):
    def _call(self, call: Call) -> object:
        if msgspec.msgpack.decode(call.payload)["verb"] == "jobs":
            return {"jobs": [{"id": 7, "kind": "rebalance", "state": "done", "new": [1]}], "new": "?"}
        return {"job": 7, "new": "?"}


def test_unknown_fields_of_replies_are_ignored() -> None:
    with NewerCluster() as cluster, Admin(cluster.address, timeout=5) as admin:
        assert admin.rebalance().id == 7
