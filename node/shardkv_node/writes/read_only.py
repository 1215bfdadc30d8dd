"""Refuses the writes to a read-only cluster, and those of an ended applier to any (Y2 of shardkv/standby/STANDBY.md).

Invariant: a write is judged when its group is formed, so none that has waited outlasts a change of the role. It is
refused only after its write id was looked up, so a retry still gets its earlier result.
"""

from shardkv.errors import ReadOnly, mark_final
from shardkv.topology.role import WRITER_BYTES, WRITER_MARK, RoleDocument
from shardkv_node.engine.writes.write_request import PlainWrites, WriteRequest, Writes
from shardkv_node.writes.queued_write import QueuedWrite


def refuse_others(role: RoleDocument, items: list[QueuedWrite]) -> list[QueuedWrite]:
    """Return the writes of a group, with a refusal on each that the role does not allow."""
    is_allowed = _has_no_ended_writer if role.is_writable else _is_allowed
    judged: list[QueuedWrite] = []
    for batch in items:
        if is_allowed(role, batch.write):
            judged.append(batch)
            continue
        for item in batch.apart():
            write = item.write
            assert isinstance(write, WriteRequest)
            if not is_allowed(role, write):
                write.refusal = refusal = _too_late() if role.is_writable else role.refusal()
                if write.again:
                    mark_final(refusal)
            judged.append(item)
    return judged


def _too_late() -> ReadOnly:
    return ReadOnly("This cluster is no standby any more, and takes no changes of its source.")


def _has_no_ended_writer(role: RoleDocument, write: Writes) -> bool:
    """An applier that was frozen during a promotion would overwrite the programs' values with old ones."""
    sessions = (write.sessions or ()) if isinstance(write, PlainWrites) else (write.token or ())[:1]
    return all(each[:WRITER_BYTES] == role.writer for each in sessions if each.startswith(WRITER_MARK))


def _is_allowed(role: RoleDocument, write: Writes) -> bool:
    if isinstance(write, PlainWrites):
        return {session[:WRITER_BYTES] for session in write.sessions or ()} == {role.writer}
    if write.token is not None:
        return write.token[0][:WRITER_BYTES] == role.writer
    # A transaction that has committed must finish in its other shards. Its home refuses new ones.
    return write.hidden is not None or not write.keys
