"""Whether the freshness of reads depends on clocks, and which nodes do not follow the setting `read_leases`."""

from collections.abc import Iterator, Sequence

from shardkv.control.status.status import Node


def depends_on_clocks(nodes: Sequence[Node], *, is_on: bool) -> bool | None:
    """Return whether any node uses leases, or is about to. `is_on`: the setting. None: too few nodes say."""
    members = _members(nodes)
    if any(node.read_lease_ms or (is_on and not node.has_own_lease) for node in members):
        return True
    unknown = [node for node in members if node.read_lease_ms is None]
    return None if len(unknown) > 1 else False  # a lease takes two nodes


def lease_notes(nodes: Sequence[Node], *, is_on: bool) -> Iterator[str]:
    """Yield notes on the nodes that use leases although the setting is off, or that have their own while it is on."""
    members = _members(nodes)
    own = [node for node in members if node.has_own_lease and (is_on or node.read_lease_ms)]
    if own:
        lengths = ", ".join(f"{node.name} ({node.read_lease_ms})" for node in own)
        yield (
            f"These nodes have their own read_lease_ms, and ignore the setting read_leases: {lengths}. "
            "To change that, remove the key from their configuration, and restart them one by one."
        )


def unknown_nodes(nodes: Sequence[Node]) -> list[str]:
    """Return the nodes that do not answer, and so do not say whether they have their own `read_lease_ms`."""
    return [node.name for node in _members(nodes) if node.read_lease_ms is None]


def _members(nodes: Sequence[Node]) -> list[Node]:
    return [node for node in nodes if node.state not in ("removed", "not joined")]
