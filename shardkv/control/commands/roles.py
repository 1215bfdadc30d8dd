"""The commands that change who may write to a cluster. shardkv/standby/STANDBY.md has the rules.

Invariant: a role replaces only the one that its sender has seen.
"""

from typing import Any

from msgspec.structs import replace

from shardkv.base.names import check_name
from shardkv.control.commands.restore import SCRATCH, stagings
from shardkv.control.recovery.terms import grant_term, safe_term, term_above
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.state import keyspaces
from shardkv.control.state.cluster_state import ClusterState
from shardkv.errors import ShardUnavailable
from shardkv.topology import role_changes
from shardkv.topology.documents import KEYSPACES, ROLE_KEY, USERS
from shardkv.topology.promotion_lineage import Rival
from shardkv.topology.remedies import Step, refusal
from shardkv.topology.role import RIVALS_KEPT, SETTLED_KEPT, RoleDocument
from shardkv.topology.role_changes import role_changed
from shardkv.topology.users import UserDocument
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaCompare, MetaTxn

DATA_COMMANDS = frozenset(
    (
        "create_keyspace",
        "drop_keyspace",
        "drop_range",
        "set_size",
        "set_partition",
        "restore_begin",
        "restore_swap",
        "copy_user",
    )
)
"""In a read-only cluster, these need the argument `writer`. Any other command may have it too."""
LOCATIONS_KEPT = 4


def check_writer(topology: Topology, command: str, arguments: dict[str, Any]) -> MetaCompare:
    """Take `writer` from the arguments, and raise ReadOnly unless it may change data (Y2).

    Returns the comparison that keeps that true until the command is applied.
    """
    role, writer = topology.role, arguments.pop("writer", b"")
    if writer and writer != role.writer:
        raise role_changed()
    frees_staging = command == "drop_keyspace" and any(
        each.name == arguments.get("name") for each, _ in stagings(topology)
    )
    if not (role.is_writable or writer or frees_staging):
        raise role.refusal()
    return MetaCompare(ROLE_KEY, topology.revision_of(ROLE_KEY))


def set_role(cluster: ClusterState, *, role: RoleDocument) -> tuple[MetaTxn, dict[str, Any]]:
    """Store a changed copy of the current role. The keyspace that it names is created or dropped with it."""
    cluster.require_current()
    topology = cluster.topology
    before = topology.role
    if role.changes != before.changes:
        raise role_changed()
    builder = MetaTxnBuilder(topology)
    role = replace(role, term_min=max(role.term_min, before.term_min))  # `note_rival` may have raised it
    if role.term_min != before.term_min:  # Y5
        role = replace(role, term_min=max(role.term_min, safe_term(cluster)))
        grant_term(builder, role.term_min)
    if role.promotion is not None and before.promotion is not None and role.promotion.id == before.promotion.id:
        role = replace(role, promotion=replace(role.promotion, shown_in=before.promotion_locations))
    role = replace(  # `note_location` and `note_rival` do not count as changes, so the sender may not have seen them
        role,
        changes=role.changes + 1,
        followed_into=before.followed_into if role.keyspace in ("", before.keyspace) else [],
        settled=[*dict.fromkeys([*before.settled, *role.settled])][-SETTLED_KEPT:],
        rivals=[each for each in before.rivals if each.promotion or not role.is_standby],
    )
    if before.keyspace != role.keyspace and before.keyspace in topology.keyspaces:
        builder.put(
            f"{KEYSPACES}{before.keyspace}", replace(topology.keyspace_documents[before.keyspace], dropped=True)
        )
    txn = _storing(builder, role)
    if role.keyspace and role.keyspace not in topology.keyspace_documents:
        created = _positions_keyspace(cluster, role.keyspace)
        txn = MetaTxn([*txn.compares, *created.compares], [*txn.puts, *created.puts])
    return txn, {"role": role}


def _positions_keyspace(cluster: ClusterState, name: str) -> MetaTxn:
    """Create the keyspace of the positions. It has as many replicas as any other, and backups omit it."""
    topology = cluster.topology
    assert topology.cluster is not None
    replicas = max([topology.cluster.replicas, *(each.replicas for each in topology.keyspace_documents.values())])
    return keyspaces.create_keyspace(
        topology,
        name,
        shards=1,
        replicas=replicas,
        running=cluster.available_nodes(),
        profiles=cluster.profiles,
        restored_from=f"standby{SCRATCH}",
    )


def _storing(builder: MetaTxnBuilder, role: RoleDocument) -> MetaTxn:
    builder.put(ROLE_KEY, role)
    return builder.txn()


def confirm_role(cluster: ClusterState) -> tuple[MetaTxn, dict[str, Any]]:
    """Raise ShardUnavailable until the role is known to every node that serves a shard, or could take one over."""
    topology = cluster.topology
    in_sync = {node for shard in topology.shards.values() if not shard.dropped for node in shard.isr}
    unreported = cluster.unreported(topology.revision_of(ROLE_KEY))
    if behind := sorted(unreported & in_sync):
        problem = f"Not all nodes know yet who may write: {', '.join(behind)}."
        raise refusal(ShardUnavailable, problem, (Step("start", behind), ", or ", Step("connect", behind), "."))
    return MetaTxn([], []), {}


def supersede(topology: Topology, *, successor: str, changes: int) -> MetaTxn:
    """Make the cluster read-only, because its standby was promoted (Y7). `changes`: of the role that was judged."""
    role = topology.role
    if changes != role.changes:
        raise role_changed()
    after = replace(role_changes.supersede(role, successor), changes=changes + 1)
    return _storing(MetaTxnBuilder(topology), after)


def note_location(topology: Topology, *, location: str) -> MetaTxn:
    """Record where a cluster is being followed, so that a switch finds its way back, and a withdrawal its points."""
    role, builder = topology.role, MetaTxnBuilder(topology)
    if role.lacks_location(location):
        builder.put(ROLE_KEY, replace(role, followed_into=[*role.followed_into, location][-LOCATIONS_KEPT:]))
    return builder.txn()


def note_rival(topology: Topology, *, rival: Rival, has_ended: bool = False) -> MetaTxn:
    """Add or replace what is known of another cluster (Y11). `has_ended`: remove it, and settle its promotion.

    Versions then continue above those of that promotion (Y19). They must not while it may still take the writes.
    """
    role, builder = topology.role, MetaTxnBuilder(topology)
    if has_ended and (term := term_above(rival.term)) > role.term_min:
        role = replace(role, term_min=term)
        grant_term(builder, term)
    rivals, settled = [each for each in role.rivals if each.key != rival.key], role.settled
    if not has_ended:
        rivals.append(rival)
    elif rival.promotion and rival.promotion not in settled:
        settled = [*settled, rival.promotion]
    after = replace(role, changes=role.changes or 1, rivals=rivals[-RIVALS_KEPT:], settled=settled[-SETTLED_KEPT:])
    return _storing(builder, after)


def note_stopped_source(topology: Topology, *, source: str, promotion: str, is_told: bool) -> MetaTxn:
    """Record that an origin of this promotion was seen read-only. `is_told`: it also knows of this cluster.

    It does not count as a change of the role, since that would fail any command that has read the role before. Such a
    command may undo it; `standby run` then notes it again.
    """
    role, builder = topology.role, MetaTxnBuilder(topology)
    if (claim := role.promotion) is not None and claim.id == promotion:
        builder.put(ROLE_KEY, replace(role, promotion=claim.with_stopped(source, is_told=is_told)))
    return builder.txn()


def copy_user(topology: Topology, *, name: str, user: UserDocument | None) -> MetaTxn:
    """Make a user what it is in the source of this standby. None: it was removed there."""
    builder = MetaTxnBuilder(topology)
    key = f"{USERS}{check_name(name, 'user')}"
    if user is None:
        builder.delete(key)
    else:
        builder.put(key, replace(user, name=name))
    return builder.txn()
