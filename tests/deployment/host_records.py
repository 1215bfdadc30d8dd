"""The record of a machine of `host up`, for tests that boot none."""

from msgspec.structs import replace

from shardkv.host.layout import HostRecord, OldCluster
from shardkv.transport.old_access import OldAccess

A, B, C = (f"127.0.0.{number}" for number in (1, 2, 3))
HOST = HostRecord(cluster="0" * 16, shards=2, address=A, founders={A: "etcd-1", B: "etcd-2", C: "etcd-3"}, node="own")


def adopting(directory, stage="prepared"):
    access = OldAccess(ips=[A], port=7400, requires_tls=False, requires_users=False)
    fixed = {"cluster_id": "1", "user": 0, "group": 0, "names": [], "nodes": ["node-1"], "routers": 1}
    old = OldCluster(stage=stage, directory=str(directory), sockets=f"{directory}/run", access=access, **fixed)
    return replace(HOST, origin="adopted", old=old)
