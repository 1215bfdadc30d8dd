"""What a real cluster must look like once its moves, splits and merges have ended."""

import json
from itertools import pairwise

from shardkv import Admin
from shardkv.topology.view import Topology
from tests.worlds.changes import Meta, status_of
from tests.worlds.wired_cluster import WiredCluster


def topology_of(world: WiredCluster) -> Topology:
    first_meta = getattr(world, "metas", ["meta"])[0]
    return Meta(world.proxies[first_meta].address).topology()


def left_over(world: WiredCluster) -> str:
    """What a settled cluster of single copies should not have, in words; empty when all is well."""
    shards = topology_of(world).shards
    if any(one.change is not None for one in shards.values()):
        return "a shard is in a change"
    for name in world.nodes:
        wanted = {one.id: one.epoch for one in shards.values() if one.node == name}
        if problem := _problem_of(world, name, wanted):
            return problem
    return _status_problem(world)


def _problem_of(world: WiredCluster, name: str, wanted: dict[int, int]) -> str:
    found = status_of(world.proxies[name].address)
    if found["shards"] != wanted:
        return f"{name} serves {found['shards']} instead of {wanted}"
    if found["engine"]["tablets"] != len(wanted):
        return f"{name} has {found['engine']['tablets']} tablets of {len(wanted)} shards"
    report = found["report"]
    if report["changes"] or report["kept"] or found["missing"]:
        return f"{name} reports {report['changes']}, {report['kept']}, {found['missing']}"
    files = world.directory / name
    fences = files / "fences.json"
    if fences.exists() and json.loads(fences.read_text())["fences"]:
        return f"{name} has fences: {fences.read_text()}"
    left = [str(each) for each in files.glob("incoming/*")]
    return f"{name} has {left}" if left else ""


def _status_problem(world: WiredCluster) -> str:
    with Admin(world.addresses, timeout=30) as admin:
        status = admin.status()
    if status.jobs or status.advice:
        return f"the status has {status.jobs}, {status.advice}"
    live = [node for node in status.nodes if node.wish != "removed"]
    if sorted(node.name for node in live) != sorted(world.nodes):
        return f"the status has nodes {live}"
    bad = [node for node in live if node.state != "serving" or node.fenced or node.missing or node.kept]
    return f"the status says {bad}" if bad else ""


def check_whole(topology: Topology) -> None:
    """The shards of each keyspace cover it, without a gap or an overlap."""
    for keyspace in topology.keyspace_documents:
        shards = [one for one in topology.shards.values() if one.keyspace == keyspace and not one.dropped]
        shards.sort(key=lambda one: (one.start is not None, one.start))
        assert shards[0].start in (0, b"", None), shards[0]
        for left, right in pairwise(shards):
            assert left.stop == right.start, f"{left} and {right} do not meet"
        assert shards[-1].stop in (None, 1 << 64), shards[-1]
