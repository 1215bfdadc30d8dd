"""What the checks of a machine find, and which findings stop a command. No I/O."""

from collections.abc import Callable, Collection, Iterable

import msgspec

SKIPPABLE_CHECKS = ("system", "ports", "room", "paths", "config", "etcd", "certificates", "clocks")
DATA_CHECK = "data"
"""The check that protects what may be the only copy of data, so nothing overrides it."""


class HostFinding(msgspec.Struct, frozen=True):
    check: str
    text: str
    """The problem, followed by what to do."""
    stops: bool = True
    """Whether the command would fail or do harm. If not, this is a warning."""

    def __str__(self) -> str:
        return f"{self.text} (check: {self.check})"


def as_warnings(findings: Iterable[HostFinding], checks: Collection[str]) -> list[HostFinding]:
    """Return the findings, with those of `checks` turned into warnings."""
    return [msgspec.structs.replace(each, stops=False) if each.check in checks else each for each in findings]


def obstacles(findings: Iterable[HostFinding], skipped: Collection[str], report: Callable[[str], object]) -> list[str]:
    """Report the warnings, and return what stops the command."""
    findings = as_warnings(findings, {*skipped} - {DATA_CHECK})
    for finding in findings:
        if not finding.stops:
            report(f"Warning: {finding}")
    return [str(finding) for finding in findings if finding.stops]
