"""The role of a cluster in its status (Y9 and Y11 of shardkv/standby/STANDBY.md)."""

import shlex
from collections.abc import Iterator

from msgspec.structs import replace

from shardkv.base.units import time_text
from shardkv.control.state.standby import CLOCK_TOLERANCE_MS
from shardkv.control.status.diagnosis import refusal_code, with_findings
from shardkv.control.status.findings import Finding, finding
from shardkv.control.status.status import SiteStatus, Status
from shardkv.topology.promotion_lineage import IGNORED, SEEN, SIBLING, SUCCESSOR, Rival
from shardkv.topology.role import EarlyExpiry, RoleDocument, StandbySummary

BEHIND_AFTER_S = 60
NAMES_SHOWN = 5
HELD = "Its source is rehearsing, or has no complete copy. So this cluster keeps the data that it had before."
_RECREATE = "`shardkv standby create LOCATION --replace` deletes its data, and makes it a standby."
_REOPEN = "`shardkv standby promote --accept-two-writable-sites`"
_EVIDENCE = {
    SUCCESSOR: "Cluster {} was promoted in the place of this one, and both take writes.",
    SIBLING: "Cluster {} was promoted in the place of the same source as this one, and both take writes.",
    SEEN: "Cluster {} has stored moments as a writable site, so both take writes.",
    IGNORED: "Cluster {} was promoted in the place of this one, which ignores that by the rule of 0.8.0. "
    "Both may take writes.",
}

Fact = tuple[str, str]
"""A fact, and its remedy. Without one, it is a note instead of a problem."""


def with_role(status: Status, role: RoleDocument, summary: StandbySummary | None, now_ms: int) -> Status:
    """Add the role to a status: as data, and as notes or problems."""
    if not role.changes:
        return status
    site = _site(role, summary, now_ms)
    if role.is_switching and summary is not None and summary.has_source_yielded:  # each is a current standby
        text = "Neither this cluster nor its source takes writes. If `standby switch` was interrupted, repeat it here."
        frozen = replace(status, site=replace(site, role="frozen"))
        return with_findings(frozen, [*status.findings, finding("frozen", "", text)])
    findings = (
        [*_other(role, site)]
        if not role.is_standby
        else [_judged("standby_behind", *_standby(site, now_ms)), *_standby_risks(role, site, summary)]
    )
    notes = [each for each in findings if not each.is_problem]
    problems = [each for each in findings if each.is_problem]
    return with_findings(replace(status, site=site), [*notes, *status.findings, *problems])


def _judged(code: str, fact: str, remedy: str) -> Finding:
    return finding(code, "", f"{fact} {remedy}") if remedy else _note(fact)


def _note(text: str) -> Finding:
    return finding("note", "", text)


def _site(role: RoleDocument, summary: StandbySummary | None, now_ms: int) -> SiteStatus:
    if role.is_writable:
        claim = role.promotion
        return SiteStatus(
            role.state,
            role.peer if role.is_switching else "",
            role.location if role.is_switching else "",
            role.is_rehearsal,
            None,
            [],
            rivals=[each.cluster_id for each in _active_rivals(role)],
            untold=[] if claim is None or claim.is_dismissed or claim.is_switch else claim.untold,
        )
    site = SiteStatus(role.state, role.peer, role.location, role.is_rehearsal, None, [])
    if summary is None:
        return site
    upstream = summary.upstream
    successors = role.successors(upstream) if upstream is not None and upstream.state == "writable" else []
    is_known = summary.age_ms is not None and summary.taken_ms
    return replace(
        site,
        taken_ms=summary.taken_ms,
        copying=summary.copying,
        rivals=sorted({each.cluster_id for each in successors if each.is_writable}),
        age_ms=max(summary.age_ms or 0, now_ms - summary.taken_ms) if is_known else None,
        expired_early=summary.early.keyspaces if summary.early is not None and summary.early.is_proven else [],
        is_paused=bool(summary.paused_for),
    )


def _active_rivals(role: RoleDocument) -> list[Rival]:
    """Return one for each other cluster."""
    active = [each for each in role.current_rivals if each.is_writable and not each.is_dismissed]
    return [] if role.is_rehearsal else [*{each.cluster_id: each for each in active}.values()]


def _standby(site: SiteStatus, now_ms: int) -> Fact:
    fact = f"This cluster is a read-only standby of cluster {site.peer}."
    if site.copying:
        fact += f" It is copying {_listed(site.copying)} from a backup."
    remedy = f"Check that `shardkv standby run {shlex.quote(site.location)}` runs here, and `backup follow` there."
    if site.taken_ms is None:
        return f"{fact} Its position cannot be read.", "Check that all its nodes run."
    if not site.taken_ms:
        return f"{fact} Its first copy is not complete.", f"{remedy} To give it up, run `shardkv standby cancel`."
    if site.is_paused:  # that has a finding of its own
        return fact, ""
    remedy += " Check the clocks of both sites too."
    if site.age_ms is not None:
        age_s = site.age_ms / 1000
        return f"{fact} It has the data of {time_text(age_s)} ago.", remedy if age_s > BEHIND_AFTER_S else ""
    # The age is unknown for a moment at each start of `run`. That is no problem while the clocks look right.
    apparent_ms = now_ms - site.taken_ms
    is_plausible = -CLOCK_TOLERANCE_MS <= apparent_ms <= 1000 * BEHIND_AFTER_S
    apparent = f"it is {time_text(max(0, apparent_ms) / 1000)} old"
    if apparent_ms < -CLOCK_TOLERANCE_MS:
        apparent = f"it is from {time_text(-apparent_ms / 1000)} in the future"
    fact += f" The age of its data is unknown. By the clocks, {apparent}."
    return (f"{fact} {remedy}", "") if is_plausible else (fact, remedy)


def _standby_risks(role: RoleDocument, site: SiteStatus, summary: StandbySummary | None) -> Iterator[Finding]:
    if role.is_rehearsal:
        command = "`shardkv standby promote --accept-rehearsal-writes`"
        yield _judged(
            "standby_at_risk", "It still has the writes of a rehearsal.", f"Repeat {command}. Otherwise, {_RECREATE}"
        )
    if summary is None:
        return
    for rival in site.rivals:
        yield _judged(
            "two_writable_sites",
            f"Cluster {rival} was promoted in the place of this one, and both it and the source take writes.",
            "Run `shardkv standby stop-writes` on one of the two. If one is gone, run `shardkv standby dismiss` here.",
        )
    if summary.paused_for:
        yield _judged("standby_paused", *paused_finding(summary.paused_for))
    elif summary.is_held:
        yield _note(HELD)
    elif summary.upstream is not None and summary.upstream.state == "rehearsal":
        yield _note("Its source is a rehearsal, so it has the writes of a test.")
    if summary.upstream is not None and summary.upstream.state == "frozen" and role.is_switching:
        yield _note("Its source is frozen for a switch. If `standby switch` was interrupted, repeat it here.")
    if summary.unfollowed:
        yield _note(f"It does not get {_listed(summary.unfollowed)}, which `backup follow` leaves out at its source.")
    if summary.early is not None:
        fact, remedy = early_expiry_finding(summary.early)
        yield finding("standby_at_risk" if summary.early.is_proven else "note", "", f"{fact} {remedy}")
    if summary.upstream is not None and summary.upstream.state == "superseded":
        yield _judged(
            "standby_at_risk",
            f"Its source, cluster {summary.upstream.origins[-1].cluster_id}, has stopped taking writes.",
            "If another site takes them, run `shardkv standby create LOCATION --replace` with the location of that "
            "one. Otherwise run `shardkv standby promote` here, or see `shardkv cluster status` there.",
        )


def paused_finding(reason: str) -> Fact:
    return (
        f"This standby has paused, and keeps the data that it had. {reason}",
        "To continue with this data, run `shardkv standby promote`. To delete it, and copy what the source has now, "
        "run `shardkv standby create LOCATION --replace`.",
    )


def early_expiry_finding(early: EarlyExpiry) -> Fact:
    """An expiry clock never goes back, so only empty data directories help (Y13)."""
    lead, names = time_text(early.lead_ms / 1000), _listed(early.keyspaces)
    remedy = (
        "To get them back, correct the clocks, set up an empty cluster in the place of this one, and run "
        "`shardkv standby create LOCATION` there."
    )
    if early.is_proven:
        return f"Its expiry clock was {lead} ahead, so it may lack keys with a TTL in {names}.", remedy
    return (
        f"Its expiry clock seems {lead} ahead of its source, unless the location delivers that late or the source's "
        f"clock is wrong. If it is ahead, it may lack keys with a TTL in {names}.",
        remedy,
    )


def _other(role: RoleDocument, site: SiteStatus) -> Iterator[Finding]:
    code = refusal_code(site.role, site.peer)
    if role.is_stopped_by_hand:
        remedy = f"To undo that, run `shardkv standby resume-writes`. Otherwise, {_RECREATE}"
        yield _judged(code, role.refusal().message, remedy)
    elif role.state == "superseded":
        remedy = f"Move its programs there. Then {_RECREATE} If that cluster is not to take the writes, run {_REOPEN}."
        yield _judged(code, role.refusal().message, remedy)
    elif role.state == "frozen":
        command = "`standby switch` on that cluster" if role.is_switching else "`standby create`"
        remedy = f"If {command} was interrupted, repeat it. To take writes here instead, run {_REOPEN}."
        yield _judged(code, role.refusal().message, remedy)
    elif role.is_rehearsal:
        real = "If its source is lost, run `shardkv standby promote --accept-rehearsal-writes`."
        yield _note(f"This cluster was promoted as a rehearsal, and follows no source. {_RECREATE} {real}")
    else:
        yield from _second_sites(role, site)


def _second_sites(role: RoleDocument, site: SiteStatus) -> Iterator[Finding]:
    dismiss = "To dismiss this warning, run `shardkv standby dismiss`."
    for rival in _active_rivals(role):
        remedy = f"Nothing merges them. Run `shardkv standby stop-writes` on one of the two. {dismiss}"
        fact = _EVIDENCE.get(rival.evidence, _EVIDENCE[SEEN]).format(rival.cluster_id)
        yield _judged("two_writable_sites", fact, remedy)
    claim = role.promotion
    for source in [] if claim is None or claim.is_dismissed else sorted({*claim.unseen} - {*site.untold, *site.rivals}):
        fact = f"This cluster has replaced cluster {source}, which has not been seen to stop."
        yield _note(f"{fact} If that runs without its `backup follow`, it takes writes. {dismiss}")
    for source in site.untold:
        yield _judged(
            "source_not_told",
            f"This cluster was promoted, but cluster {source} was not told to stop, and may still take writes.",
            f"Once its location works, repeat `shardkv standby promote`. {dismiss}",
        )


def _listed(keyspaces: list[str]) -> str:
    return ", ".join(keyspaces[:NAMES_SHOWN]) + ", ..." * (len(keyspaces) > NAMES_SHOWN)
