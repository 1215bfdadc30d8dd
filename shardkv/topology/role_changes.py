"""Every change of a cluster's role, as a pure function from the current role to the next one.

Each function checks its precondition, and raises ConditionFailed if another command has broken it. One that returns
None has found nothing to do. `SiteAccess.change_role` reads the role, calls one of them, stores the result, and
retries. The notes of shardkv/control/commands/roles.py do not count as changes.

    create    freeze_to_follow, then become_standby or cancel_freeze; later cancel_standby
    run       start_applier, set_users
    promote   displace_applier, open_for_writes; later start_telling, note_untold
    switch    at the standby: displace_applier, announce_switch, start_new_time; open_for_writes or end_announcement
              at the source: offer_switch, freeze_for_switch, confirm_freeze; yield_to_standby or cancel_switch
    others    stop_by_hand, resume, supersede, reopen, dismiss_sources, raise_term

Invariant: from a role without `violations`, each function leads to another such role.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from shardkv.errors import ConditionFailed, InvalidArgument
from shardkv.topology.promotion_lineage import IGNORED, SUCCESSOR, PromotionClaim, Rival, Upstream
from shardkv.topology.role import SETTLED_KEPT, RoleDocument


def role_changed() -> ConditionFailed:
    return ConditionFailed(
        "Another command has changed who may write to this cluster.", hint="See `shardkv cluster status`, and retry."
    )


def _require(holds: object) -> None:
    if not holds:
        raise role_changed()


def violations(role: RoleDocument) -> Iterator[str]:
    """Yield what is wrong with a combination of fields."""
    if role.state in ("standby", "frozen") and not (role.peer and role.keyspace):
        yield "a standby or a frozen cluster needs a peer and positions"
    if role.is_standby and role.promotion is not None:
        yield "a standby has no promotion of its own"
    if role.state == "superseded" and (role.writer or role.is_switching):
        yield "a stopped cluster has no writer and no switch"
    if role.is_writable and not role.is_switching and (role.writer or role.peer != role.rehearsed_source):
        yield "only a switch gives a writable cluster a writer, and only that or a rehearsal gives it a peer"
    if role.is_rehearsal and (role.ancestors or role.promotion is not None):
        yield "a rehearsal replaces no cluster"
    if role.rehearsed_source and not (role.is_rehearsal and role.keyspace):
        yield "only a rehearsal with positions has a rehearsed source"


def check_writer(role: RoleDocument, writer: bytes) -> RoleDocument:
    """Return the role, unless this writer has been replaced (Y2)."""
    _require(role.writer == writer)
    return role


def _writable(role: RoleDocument) -> RoleDocument:
    """A rehearsal keeps its positions (Y17)."""
    role = replace(role, state="writable", writer=b"", peer=role.rehearsed_source, is_switching=False)
    return role if role.rehearsed_source else replace(role, location="", keyspace="")


# `standby create`


def check_same_time(role: RoleDocument, seen: RoleDocument) -> None:
    """Require that only `run` and `follow` have changed the role since it was seen.

    Only a command starts a new time in a role, or changes the state to anything but `superseded`.
    """
    _require(role.state in (seen.state, "superseded") and role.since == seen.since)


def freeze_to_follow(role: RoleDocument, source: str, location: str, keyspace: str, users: list[str]) -> RoleDocument:
    """Refuse all writes, so that the data can be deleted. Requires: `check_same_time`."""
    role = replace(role, state="frozen", peer=source, location=location, keyspace=keyspace, users=users)
    return replace(role, rehearsed_source="", is_switching=False).with_new_since()


def cancel_freeze(role: RoleDocument, before: RoleDocument) -> RoleDocument:
    """Return to the role from before `freeze_to_follow`. Requires: nothing was deleted."""
    _require(role.state == "frozen" and not role.is_switching)
    return replace(before, changes=role.changes, writer=b"")


def become_standby(role: RoleDocument, *, has_served: bool) -> RoleDocument:
    """Requires: the data is deleted. `has_served`: programs may know its id."""
    _require(role.state == "frozen" and not role.is_switching)
    role = replace(role, state="standby", writer=b"", was_source=role.was_source or has_served)
    role = replace(role, ancestors=[], taken_over={}, tested=[], promotion=None, is_rehearsal=False)
    return replace(role, emptied=role.changes + 1)


def cancel_standby(role: RoleDocument) -> RoleDocument:
    """Let a standby take writes as a cluster of its own. Requires: its first copy is not complete."""
    _require(role.is_standby and not role.is_rehearsal)
    return replace(_writable(role), users=[], ancestors=[], emptied=role.changes + 1).with_new_since()


# The applier


def start_applier(role: RoleDocument, seen: RoleDocument, location: str) -> RoleDocument:
    """Replace the writer that was seen to be idle, and no other. It never makes a cluster a standby (Y6)."""
    _require(role.is_standby and (role.keyspace, role.writer) == (seen.keyspace, seen.writer))
    return replace(role, location=location)


def displace_applier(role: RoleDocument, seen: RoleDocument, source: str, location: str, keyspace: str) -> RoleDocument:
    """Replace any applier, also one that has started since `seen`. A rehearsal becomes a standby again (Y17).

    `keyspace`: for a rehearsal of 0.8.0, which has dropped its positions.
    """
    _require((role.state, role.keyspace, role.is_switching) == (seen.state, seen.keyspace, seen.is_switching))
    _require(role.is_standby or (role.is_writable and role.is_rehearsal))
    return replace(role, state="standby", peer=source, location=location, keyspace=role.keyspace or keyspace)


def set_users(role: RoleDocument, users: list[str]) -> RoleDocument:
    _require(role.is_standby)
    return replace(role, users=users)


# Promotions


def open_for_writes(
    role: RoleDocument,
    own_id: str,
    upstream: Upstream,
    term: int,
    claim: PromotionClaim | None,
    *,
    is_rehearsal: bool,
    is_switch: bool,
) -> RoleDocument:
    """Let a standby take writes, with versions from this term on (Y5)."""
    _require(role.is_standby)
    opened = replace(
        _writable(replace(role, rehearsed_source=role.peer if is_rehearsal else "")),
        term_min=term,
        ancestors=[] if is_rehearsal else [each for each in upstream.ancestors if each != own_id],
        is_rehearsal=is_rehearsal,
        promotion=claim,
        taken_over=upstream.taken_over,
        settled=upstream.settled[-SETTLED_KEPT:],
        tested=upstream.tested,
    )
    # After a switch, the other site must be able to supersede it even before its next restore point.
    return opened if is_switch else opened.with_new_since()


def _claim(role: RoleDocument, promotion: str) -> PromotionClaim:
    """Return the cluster's own promotion, unless that has ended or is being withdrawn."""
    claim = role.promotion
    if claim is None or claim.id != promotion or (role.state == "frozen" and not role.is_switching):
        raise role_changed()
    return claim


def start_telling(role: RoleDocument, promotion: str) -> RoleDocument | None:
    """Let a promotion that was made without the location stop its sources."""
    claim = _claim(role, promotion)
    return None if claim.stops else replace(role, promotion=replace(claim, stops=True, is_dismissed=False))


def note_untold(role: RoleDocument, promotion: str, untold: list[str]) -> RoleDocument | None:
    """Record that all origins but these have a record of the promotion."""
    claim = _claim(role, promotion)
    untold = [each for each in claim.untold if each in untold]
    return None if untold == claim.untold else replace(role, promotion=replace(claim, untold=untold))


def dismiss_sources(role: RoleDocument) -> RoleDocument | None:
    """End the warnings about the sources that were not told, or not seen to stop."""
    claim = role.promotion
    if claim is None or claim.is_dismissed or claim.is_switch or not (claim.untold or claim.unseen):
        return None
    return replace(role, promotion=replace(claim, is_dismissed=True))


# A switch, at the standby


def announce_switch(role: RoleDocument) -> RoleDocument:
    _require(role.is_standby)
    return replace(role, is_switching=True)


def end_announcement(role: RoleDocument) -> RoleDocument:
    _require(role.is_standby)
    return replace(role, is_switching=False)


def start_new_time(role: RoleDocument) -> RoleDocument:
    """Change the role once the standby has all writes. A point with this change has the data of both clusters."""
    _require(role.is_standby and role.is_switching)
    return role.with_new_since()


# A switch, at the source


def can_switch_to(role: RoleDocument, standby: str) -> bool:
    """Return whether it takes writes, or an interrupted switch to this standby has frozen it."""
    return role.is_writable or (role.state == "frozen" and role.is_switching and role.peer == standby)


def offer_switch(role: RoleDocument, seen: RoleDocument, standby: str, location: str, keyspace: str) -> RoleDocument:
    """Give the source empty positions. It still takes writes."""
    _require(can_switch_to(role, standby) and role.since == seen.since)
    return replace(role, is_switching=True, peer=standby, location=location, keyspace=keyspace, rehearsed_source="")


def freeze_for_switch(role: RoleDocument) -> RoleDocument:
    _require(role.is_switching and not role.is_standby)
    return replace(role, state="frozen")


def confirm_freeze(role: RoleDocument) -> RoleDocument:
    """Store the role again, once all nodes know it. A restore point with this change has all writes."""
    _require(role.state == "frozen" and role.is_switching)
    return role


def yield_to_standby(role: RoleDocument, users: list[str], term: int) -> RoleDocument:
    """Requires: the source has its positions. This and `cancel_switch` both end the writer, so only one succeeds.

    `term`: that of the standby's claim. It counts as taken over, so that its record stops only an earlier copy.
    """
    _require(role.state == "frozen" and role.is_switching)
    role = replace(role, state="standby", writer=b"", users=users, is_switching=False)
    return replace(
        role, was_source=True, is_rehearsal=False, promotion=None, taken_over=role.taken_over | {role.peer: term}
    )


def cancel_switch(role: RoleDocument, writer: bytes) -> RoleDocument | None:
    """Let the source take writes again, unless the switch with this writer has ended in another way."""
    return _writable(role) if role.writer == writer else None


# Stopping and reopening


def stop_by_hand(role: RoleDocument) -> RoleDocument | None:
    """A switch that has frozen the cluster ends too, or it could let it take writes again."""
    if role.is_writable or (role.state == "frozen" and role.is_switching):
        return replace(role, state="superseded", peer="", writer=b"", is_switching=False)
    return None


def resume(role: RoleDocument) -> RoleDocument | None:
    """Undo `stop_by_hand`. That accepts no promotion. Raises InvalidArgument."""
    if role.is_stopped_by_hand:
        return _writable(role)
    if role.is_writable:
        return None
    option = "" if role.is_standby else " --accept-two-writable-sites"
    hint = f"It was not stopped by hand. To take writes here, run `shardkv standby promote{option}`."
    raise InvalidArgument(role.refusal().message, hint=hint)


def supersede(role: RoleDocument, successor: str) -> RoleDocument:
    """Stop the writes, because a standby was promoted (Y7)."""
    _require(not role.is_standby)
    return replace(role, state="superseded", peer=successor, writer=b"", is_switching=False, was_source=True)


def check_reopening(role: RoleDocument) -> None:
    """Raises InvalidArgument."""
    if role.is_writable or role.is_standby:
        what = "is a standby" if role.is_standby else "already takes writes"
        raise InvalidArgument(
            f"This cluster {what}.",
            hint="--accept-two-writable-sites is only for a read-only source.",
            detail={"takes_writes": role.is_writable},
        )


def accepted_by_reopening(role: RoleDocument) -> list[Rival]:
    return [each for each in role.current_rivals if each.evidence in (SUCCESSOR, IGNORED)]


def reopen(role: RoleDocument, seen: RoleDocument, term: int = 0) -> RoleDocument:
    """Let a stopped or frozen cluster take writes, and accept the promotions that it knows of. `term`: above those."""
    check_reopening(role)
    check_same_time(role, seen)
    accepted = accepted_by_reopening(role)
    opened = replace(_writable(role), settled=[each.promotion for each in accepted if each.term])
    opened = replace(opened, term_min=max(role.term_min, term))
    if role.state == "superseded" and role.peer not in ("", *(each.cluster_id for each in accepted)):
        return replace(opened, since=role.changes + 1)  # 0.8.0 has stopped it, and has not noted for which promotion
    return opened.with_new_since()


def raise_term(role: RoleDocument, term: int) -> RoleDocument | None:
    """Continue with versions from this term on (Y19)."""
    return replace(role, term_min=term) if term > role.term_min else None
