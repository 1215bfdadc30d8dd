"""The three outcomes that are no findings. In each, a disk fails just after it has given its proof.

No protocol can exclude that. REPLICATION.md states them under "Giving up a member".
"""

from tests.node.replication.membership.state import is_complete


def excuses_thin_isr(before, txn, after):
    """Return whether a disk was replaced only after the sender's view, or an abort restores the original members."""
    change = before.shard.change
    is_undone = change is not None and after.isr == {*after.shard.holders} == before.isr - {change.target}
    return is_undone or len(txn.intact & after.isr) >= after.shard.min_isr


def gives_only_copy_to_dead_disk(state, txn, after):
    """Return whether a disk has died while the transaction was in flight that leaves it with the only copy.

    The shard then needs `cluster recover`. It must still not be served empty, and the old copies must stay.
    """
    if txn not in state.late or after.shard.replicated or not state.metadata.shard.replicated:
        return False
    return not any(node.tablets for node in state.nodes if node.name == after.shard.node)


def remaining_witnesses(state, txn, after):
    """Return the witnesses after a transaction. Nothing is promised once they have all lost their disks.

    One stops being a witness only if it leaves on the proof of a follower that was rolled back after its last answer.
    Unless the transaction is late, that follower must be running again, so that the primary cannot tell.
    """
    counted = [each for each in state.nodes if each.name in txn.proof & after.isr and (each.view or txn in state.late)]
    has_outdated_proof = any(node.tablets and not is_complete(node, after) for node in counted)
    if has_outdated_proof and len(counted) >= after.shard.min_isr:
        return after.isr.intersection(node.name for node in state.nodes if is_complete(node, after))
    return state.witnesses
