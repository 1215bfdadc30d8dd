"""Says where a change of the setting `read_leases` has no effect."""

from shardkv.admin.admin import Admin
from shardkv.control.status.read_leases import lease_notes, unknown_nodes
from shardkv.errors import ShardKVError


def lease_warnings(admin: Admin, *, is_on: bool) -> list[str]:
    """Return lines that name the nodes that do not follow the setting, or may not."""
    try:
        nodes = admin.nodes()
    except ShardKVError as error:  # the change itself has succeeded
        return [f"Warning: Could not check which nodes have their own read_lease_ms: {error.message}"]
    notes = [*lease_notes(nodes, is_on=is_on)]
    if unknown := unknown_nodes(nodes):
        notes.append(f"These nodes have not reported whether they have their own read_lease_ms: {', '.join(unknown)}.")
    return [f"Warning: {note}" for note in notes]
