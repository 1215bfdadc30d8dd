"""What a replica may have forgotten, and how others find out. Rules P8 and P15 to P19, one function each.

A disk can return with less than it has acknowledged: from a snapshot, or with a shortened log. Its own files then look
sound, so the evidence must come from the other replicas.
"""

from itertools import islice

from shardkv.control.shards.replicas import intact_members
from shardkv.control.state.keyspaces import desired_state
from shardkv_node.replication.core.messages import OWED, Append
from shardkv_node.replication.core.state import Leader, LocalReplica, NodeState
from shardkv_node.replication.log.chain import Chain
from shardkv_node.replication.log.records import Position


def has_forgotten(append: Append) -> bool:
    """Return whether a follower that lacks the previous position of a request once had it (P15)."""
    return bool(append.flags & OWED)


def is_foreign(chain: Chain, position: Position) -> bool:
    """Return whether a position that a follower reports is certainly not in the primary's history (P16)."""
    if position.version > chain.applied.version:
        return chain.count_through(position) is None
    return not chain.has_applied(position) and position.epoch >= min(chain.epoch_ends)


def kept_after(chain: Chain, previous: Position) -> Position | None:
    """Return the last batch that may have committed, if a batch after `previous` would supersede it (P17)."""
    superseded = islice(chain.pending, chain.count_through(previous), None)
    return max((batch.position for batch in superseded if not batch.is_first), default=None)


def is_obsolete(chain: Chain, position: Position) -> bool:
    """Return whether the members of a later epoch accepted a log without this position, so that it never committed."""
    return position.epoch < chain.data_end.epoch


def synced_replicas(node: NodeState, leader: Leader) -> set[str]:
    """Return the replicas that have synced the first batch of the epoch, and so have accepted the log (P8, P9)."""
    chain, synced = leader.chain, {each.peer.name for each in leader.followers if each.match >= leader.first}
    if chain.end.version > leader.first or node.storage.is_durable(chain, len(chain.pending)):  # P23
        synced.add(node.name)
    return synced


def awaited_witnesses(node: NodeState, leader: Leader) -> list[str]:
    """Return the members that a primary must hear before it may go on with learners instead (P18)."""
    document, topology = leader.replica.document, node.topology
    if leader.replica.proven:
        return []
    members = [progress for progress in leader.followers if progress.in_sync]
    silent = [progress.peer for progress in members if progress.match < leader.first]
    if len(members) - len(silent) >= document.min_isr - 1:
        return []
    intact, settings, awaited = intact_members(document, topology.nodes), topology.settings, []
    for peer in silent:
        # The removal of a dead node must not wait long. A running node may be drained too, and is still a witness.
        stays = desired_state(topology, peer.name) == "active"
        wait_ms = settings.replace_after_ms if stays else min(settings.replace_after_ms, settings.away_ms)
        if peer.name in intact and max(peer.heard, peer.known_since) >= node.now - wait_ms / 1000:
            awaited.append(peer.name)
    return awaited


def is_usurper(node: NodeState, replica: LocalReplica, sender: str, epoch: int) -> bool:
    """Return whether a primary may have been appointed by metadata that lacks a change (P19)."""
    document = replica.document
    return sender != document.node if epoch == document.epoch else node.outdated
