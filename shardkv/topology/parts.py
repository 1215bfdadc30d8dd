"""Splits what a transaction has read and writes into one part for each shard. Pure."""

from collections.abc import Iterable

from shardkv.topology.documents import ShardDocument
from shardkv.topology.view import KeyspaceView
from shardkv.wire.transactions import Part

Placed = tuple[ShardDocument, Part]


def by_shard(view: KeyspaceView, whole: Part) -> list[Placed]:
    """Return the shards of a transaction in token order, each with its part. Each gets the ranges that it may have."""
    if not whole.ranges and len(routes := {*view.routes_of(whole.keys + whole.read_keys)}) == 1:
        (whole.route,) = routes  # the usual case
        return [(view.shard_for((whole.keys or whole.read_keys)[0]), whole)]
    positions, read_positions = view.positions(whole.keys), view.positions(whole.read_keys)
    ranges = [(view.position_of(shard), span) for span in whole.ranges for shard in view.shards_in(*span)]
    used = sorted({*positions, *read_positions, *(position for position, _ in ranges)})
    if len(used) == 1:
        whole.route = view.routes[used[0]]
        return [(view.shards[used[0]], whole)]
    parts = {position: Part(view.routes[position]) for position in used}
    for place, position in enumerate(positions):
        part = parts[position]
        part.keys.append(whole.keys[place])
        if whole.kinds:
            part.kinds.append(whole.kinds[place])
            part.values.append(whole.values[place])
            part.ttl_ms.append(whole.ttl_ms[place])
    for place, position in enumerate(read_positions):
        parts[position].read_keys.append(whole.read_keys[place])
        parts[position].expected += whole.expected[place : place + 1]
    for position, span in ranges:
        parts[position].ranges.append(span)
    for span in whole.deleted_ranges:
        for position in parts.keys() & map(view.position_of, view.shards_in(*span)):
            parts[position].deleted_ranges.append(span)
    return [(view.shards[position], part) for position, part in parts.items()]


def by_node(parts: Iterable[Placed]) -> dict[str, list[Placed]]:
    """Group parts by the primaries of their shards."""
    nodes: dict[str, list[Placed]] = {}
    for placed in parts:
        nodes.setdefault(placed[0].node, []).append(placed)
    return nodes
