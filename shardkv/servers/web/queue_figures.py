"""The result of a survey of the queues, and the part of it that one viewer may see. Pure.

Invariants: a figure that could not be read is None, never 0. Only a viewer who may read a queue sees its name.
"""

from dataclasses import dataclass, replace

from shardkv.queues.format import QueueKeys
from shardkv.transport.security.access import Rights

STALE_AFTER_S = 60


@dataclass(frozen=True)
class Figure:
    value: float
    is_capped: bool = False
    """Whether the true value may be higher."""


@dataclass(frozen=True)
class QueueFigures:
    """The counts of a queue's jobs, as `QueueCounts` defines them."""

    ready: Figure
    running: Figure
    dead: Figure
    oldest_wait: Figure
    retrying: Figure = Figure(0)
    """The delayed jobs that have failed, and wait for their next attempt."""
    delayed: Figure = Figure(0)

    @property
    def is_capped(self) -> bool:
        figures = self.ready, self.running, self.dead, self.oldest_wait, self.retrying, self.delayed
        return any(figure.is_capped for figure in figures)


@dataclass(frozen=True)
class QueueRow:
    keyspace: str
    name: str
    """Empty: all queues of the keyspace that the viewer may not read."""
    figures: QueueFigures | None


@dataclass(frozen=True)
class QueueSample:
    """The queues of a cluster, as one survey found them."""

    at_ms: int
    """When the survey started."""
    rows: list[QueueRow]
    is_capped: bool = False
    """Whether a limit ended the search for queues."""
    problem: str = ""
    """Why queues or their figures may be missing. Every viewer sees it, so it names no key."""

    def age_s(self, now_ms: int) -> float:
        return max(0, now_ms - self.at_ms) / 1000


def as_seen_with(rights: Rights, sample: QueueSample) -> QueueSample:
    """Return the sample with one row for the queues of a keyspace that `rights` hide."""
    rows = []
    hidden: dict[str, list[QueueFigures | None]] = {}
    for row in sample.rows:
        if QueueKeys(row.name).prefix.startswith(rights.prefixes("read", row.keyspace)):
            rows.append(row)
        else:
            hidden.setdefault(row.keyspace, []).append(row.figures)
    rows += [QueueRow(keyspace, "", _combined(figures)) for keyspace, figures in hidden.items()]
    return replace(sample, rows=rows)


def printable_name(name: str) -> str:
    return "".join(letter if letter.isprintable() else ascii(letter)[1:-1] for letter in name)


def _combined(queues: list[QueueFigures | None]) -> QueueFigures | None:
    known = [each for each in queues if each is not None]
    if len(known) < len(queues):
        return None
    waits = [each.oldest_wait for each in known]
    return QueueFigures(
        ready=_sum([each.ready for each in known]),
        running=_sum([each.running for each in known]),
        dead=_sum([each.dead for each in known]),
        oldest_wait=Figure(max(wait.value for wait in waits), any(wait.is_capped for wait in waits)),
        retrying=_sum([each.retrying for each in known]),
        delayed=_sum([each.delayed for each in known]),
    )


def _sum(figures: list[Figure]) -> Figure:
    return Figure(sum(figure.value for figure in figures), any(figure.is_capped for figure in figures))
