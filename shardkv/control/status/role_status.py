"""The role of a cluster in its status (Y9 of shardkv/standby/STANDBY.md)."""

from __future__ import annotations

import shlex

from msgspec.structs import replace

from shardkv.control.status.describe import with_advice
from shardkv.control.status.status import SiteStatus, Status
from shardkv.topology.remedies import Advice
from shardkv.topology.role import RoleDocument, StandbySummary
from shardkv.units import time_text

BEHIND_AFTER_S = 60


def with_role(status: Status, role: RoleDocument, summary: StandbySummary | None, now_ms: int) -> Status:
    """Add the role to a status: as data, and as a note or as a problem."""
    if not role.changes:
        return status
    taken_ms, copying = (None, []) if summary is None else (summary.taken_ms, summary.copying)
    site = SiteStatus(role.state, role.peer, role.location, role.is_rehearsal, taken_ms, copying)
    if role.is_switching and summary is not None and summary.has_source_yielded:  # each is a current standby
        text = "Neither this cluster nor its source takes writes. If `standby switch` was interrupted, repeat it here."
        return with_advice(replace(status, site=replace(site, role="frozen")), [Advice(text)])
    status = replace(status, site=site)
    fact, remedy = _standby(site, now_ms) if role.is_standby else _other(role)
    if remedy:
        return with_advice(status, [Advice(f"{fact} {remedy}")])
    return replace(status, notes=[fact, *status.notes]) if fact else status


def _standby(site: SiteStatus, now_ms: int) -> tuple[str, str]:
    fact = f"This cluster is a read-only standby of cluster {site.peer}."
    if site.copying:
        fact += f" It is copying {', '.join(site.copying[:5])}{', ...' * (len(site.copying) > 5)} from a backup."
    remedy = f"Check that `shardkv standby run {shlex.quote(site.location)}` runs here, and `backup follow` there."
    if site.taken_ms is None:
        return f"{fact} Its position cannot be read.", "Check that all its nodes run."
    if not site.taken_ms:
        return f"{fact} Its first copy is not complete.", remedy
    age_s = max(0, now_ms - site.taken_ms) / 1000
    return f"{fact} It has the data of {time_text(age_s)} ago.", remedy if age_s > BEHIND_AFTER_S else ""


def _other(role: RoleDocument) -> tuple[str, str]:
    again = "`shardkv standby create LOCATION --replace` deletes its data, and makes it a standby."
    if role.state == "superseded":
        return role.refusal().message, f"Move its programs there. Then {again}"
    if role.state == "frozen":
        command = "`standby switch` on that cluster" if role.is_switching else "`standby create`"
        return role.refusal().message, (
            f"If {command} was interrupted, repeat it. To take writes here instead, run "
            "`shardkv standby promote --accept-two-writable-sites`."
        )
    return f"This cluster was promoted as a rehearsal, and follows no source. {again}" * role.is_rehearsal, ""
