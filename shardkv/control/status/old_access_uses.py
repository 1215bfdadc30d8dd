"""The clients that still depend on the access from before an adoption. Pure."""

from collections.abc import Iterable, Sequence

import msgspec

from shardkv.base.units import counted, printable, time_text
from shardkv.public import public

NAMED_MAX = 10


@public("shardkv.admin")
class OldAccessUse(msgspec.Struct, frozen=True):
    """A client of an adopted cluster that would fail after `shardkv host close-old-access`."""

    source: str
    """The IP address that it connects from, or "a Unix socket"."""
    program: str
    """On a Unix socket, the name of its process. Otherwise the kind of client, such as python or redis."""
    user: str
    """The user that it logs in as; empty without a login."""
    last_ms: int
    """When it was last connected, in milliseconds since 1970."""
    connections: int
    """Number of its open connections."""
    pid: int = 0
    """On a Unix socket, the id of its latest process; otherwise 0."""

    @property
    def client(self) -> tuple[str, ...]:
        """What distinguishes it from other clients: its source, program and user."""
        return (self.source, self.program, self.user)


class OldAccessReport(msgspec.Struct, frozen=True):
    """What routers have seen since they started."""

    since_ms: int | None = None
    """None: a router has not reported, so there may be further uses."""
    uses: list[OldAccessUse] = []


def merged(uses: Iterable[OldAccessUse]) -> list[OldAccessUse]:
    """Return one entry for each client, the latest first."""
    latest: dict[tuple[str, ...], OldAccessUse] = {}
    for use in sorted(uses, key=lambda use: use.last_ms):
        earlier = latest.pop(use.client, None)
        connections = use.connections + (earlier.connections if earlier else 0)
        latest[use.client] = msgspec.structs.replace(use, connections=connections)
    return [*reversed(latest.values())]


def combined(reports: Sequence[OldAccessReport]) -> OldAccessReport:
    starts = [report.since_ms for report in reports if report.since_ms is not None]
    since_ms = max(starts, default=None) if len(starts) == len(reports) else None
    return OldAccessReport(since_ms, merged(use for report in reports for use in report.uses))


def uses_text(report: OldAccessReport, now_ms: int) -> str:
    """Say who has used the old access, and when."""
    named = [_use_text(use, now_ms) for use in report.uses[:NAMED_MAX]]
    if len(report.uses) > NAMED_MAX:
        named.append(f"and {len(report.uses) - NAMED_MAX} more")
    users = f"The old access was used by: {'; '.join(named)}. " if named else ""
    if report.since_ms is None:
        return f"{users}A router does not report who uses the old access."
    period = time_text((now_ms - report.since_ms) / 1000)
    return f"{users or 'No program has used the old access. '}Its routers have kept track for {period}."


def _use_text(use: OldAccessUse, now_ms: int) -> str:
    process = f" (process {use.pid})" if use.pid else ""
    login = f" as {use.user}" if use.user else ""
    when = f"{time_text((now_ms - use.last_ms) / 1000)} ago"
    if use.connections:
        when = f"with {counted(use.connections, 'connection')} now"
    return f"{printable(use.program.encode())}{process} from {use.source}{login}, {when}"
