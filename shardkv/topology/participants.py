"""Splits what a transaction has read and writes into one read-write set for each participant. Pure."""

from collections.abc import Iterable

from shardkv.topology.documents import ShardDocument
from shardkv.topology.view import KeyspaceView
from shardkv.wire.transactions import ReadWriteSet

Placed = tuple[ShardDocument, ReadWriteSet]


def by_shard(view: KeyspaceView, whole: ReadWriteSet) -> list[Placed]:
    """Return the shards of a transaction in token order, each with its keys and the ranges that may touch it."""
    if not whole.ranges and len(routes := {*view.routes_of(whole.keys + whole.read_keys)}) == 1:
        (whole.route,) = routes  # the usual case
        return [(view.shard_for((whole.keys or whole.read_keys)[0]), whole)]
    positions, read_positions = view.positions(whole.keys), view.positions(whole.read_keys)
    ranges = [(view.position_of(shard), span) for span in whole.ranges for shard in view.shards_in(*span)]
    used = sorted({*positions, *read_positions, *(position for position, _ in ranges)})
    if len(used) == 1:
        whole.route = view.routes[used[0]]
        return [(view.shards[used[0]], whole)]
    participants = {position: ReadWriteSet(view.routes[position]) for position in used}
    for place, position in enumerate(positions):
        participant = participants[position]
        participant.keys.append(whole.keys[place])
        if whole.kinds:
            participant.kinds.append(whole.kinds[place])
            participant.values.append(whole.values[place])
            participant.ttl_ms.append(whole.ttl_ms[place])
    for place, position in enumerate(read_positions):
        participants[position].read_keys.append(whole.read_keys[place])
        participants[position].expected += whole.expected[place : place + 1]
    for position, span in ranges:
        participants[position].ranges.append(span)
    for span in whole.deleted_ranges:
        for position in participants.keys() & map(view.position_of, view.shards_in(*span)):
            participants[position].deleted_ranges.append(span)
    return [(view.shards[position], participant) for position, participant in participants.items()]


def by_node(participants: Iterable[Placed]) -> dict[str, list[Placed]]:
    """Group participants by the primaries of their shards."""
    nodes: dict[str, list[Placed]] = {}
    for placed in participants:
        nodes.setdefault(placed[0].node, []).append(placed)
    return nodes
