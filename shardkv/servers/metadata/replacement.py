"""Decides whether an empty directory may take over the name of a node that has lost its data.

It may if each of the node's shards has an in-sync replica elsewhere. Those replicas must also answer: otherwise a node
whose volume merely failed to mount could disown the last good copy.
"""

import asyncio
from collections.abc import Callable

from shardkv.control.shards.replicas import intact_members, next_epoch
from shardkv.errors import ShardKVError, StoreMismatch, UnavailableError
from shardkv.topology.documents import KEYSPACES, NODES, NodeDocument, ShardDocument
from shardkv.topology.remedies import Step, advice, refusal
from shardkv.topology.view import Topology
from shardkv.transport.single_call import call_once
from shardkv.wire.hello import Identity
from shardkv.wire.messages import MetaCompare, Op, ReportRequest, decode_any

ANSWER_TIMEOUT_S = 2.0
OLD_NODE_TIMEOUT_S = 0.3
WITNESSES_MAX = 100
"""Nodes whose documents the registration compares; etcd allows 128. The node checks each shard again before it
replaces its entry there."""


async def check_replacement(topology: Topology, name: str, me: Callable[[], Identity]) -> list[MetaCompare]:
    """Return what the registration of an empty directory under `name` must compare.

    Raises StoreMismatch if that would lose data or the node still runs, and UnavailableError while it cannot tell.
    """
    shards = [shard for shard in topology.shards.values() if name in shard.holders and not shard.dropped]
    unfinished = [each for each in topology.unfinished_keyspaces.values() if not each.dropped]
    restores = (each for each in unfinished if each.restoring and not each.restoring.job)
    loading = {each.name for each in restores if each.restoring and each.restoring.phase == "loading"}
    restored = sorted({f"{KEYSPACES}{shard.keyspace}" for shard in shards if shard.keyspace in loading})
    if doubted := [shard.id for shard in shards if shard.doubt is not None]:
        raise UnavailableError(
            f"This directory is empty, and shard {doubted[0]} of {name} is in doubt since the metadata was rebuilt. "
            "`shardkv cluster status` says what ends the doubt."
        )
    shards = [shard for shard in shards if shard.keyspace not in loading]  # the restore uploads the others again
    others = {shard.id: _other_members(topology, shard, name) for shard in shards}
    only_copies = sorted(shard for shard, members in others.items() if not members)
    if only_copies:
        raise refusal(
            StoreMismatch,
            f"{name} is registered with store {topology.nodes[name].store_id}, which has the last in-sync copy of "
            f"{len(only_copies)} shards, such as shard {only_copies[0]}. This directory is empty.",
            (Step("start", [name]), " on its original data directory. If that is lost, "),
            (Step("recover", [name], destroys_only_copy=True), "."),
        )
    if await _serves(topology.nodes[name], me, OLD_NODE_TIMEOUT_S):
        raise StoreMismatch(f"{name} is running, on another directory.", hint="Check --name and --data-dir.")
    names = sorted({member for members in others.values() for member in members})
    answers = await asyncio.gather(*(_serves(topology.nodes[each], me, ANSWER_TIMEOUT_S) for each in names))
    answering = [each for each, serves in zip(names, answers, strict=True) if serves]
    for shard, members in others.items():
        if not any(member in answering for member in members):
            waiting = advice(
                f"This directory is empty, and no in-sync replica of shard {shard} answers. ",
                (Step("start", members), "; one is enough. If their data is lost too, "),
                (Step("recover", sorted([name, *members]), destroys_only_copy=True), "."),
            )
            raise UnavailableError(waiting.text)
    keys = [*restored, *(f"{NODES}{each}" for each in answering)][:WITNESSES_MAX]
    return [MetaCompare(key, topology.revision_of(key)) for key in keys]


def is_in_sync_elsewhere(topology: Topology, name: str) -> bool:
    """Whether the metadata lists another in-sync replica for each shard of a node."""
    shards = (shard for shard in topology.shards.held_by(name) if not shard.dropped)
    return all(shard.doubt is None and _other_members(topology, shard, name) for shard in shards)


def _other_members(topology: Topology, shard: ShardDocument, name: str) -> list[str]:
    """Without a replica that the abort of a move removes: the registration causes that abort."""
    return [member for member in intact_members(next_epoch(shard, ""), topology.nodes) if member != name]


async def _serves(node: NodeDocument, me: Callable[[], Identity], timeout_s: float) -> bool:
    """Whether the registered start of a node answers. A start that is not registered has carried out no view."""
    peer = Identity("node", node.name)
    try:
        payload = await call_once(peer, node.address, Op.STATUS, ReportRequest(shards=[]), me=me, timeout_s=timeout_s)
        report = decode_any(payload)["report"]
        return bool(report["incarnation"] == node.incarnation and report["revision"])
    except ShardKVError:
        return False
