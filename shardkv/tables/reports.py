"""What `verify` and the other long operations on a table report. Pure."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from shardkv.errors import InvalidRecord
from shardkv.public import public

PROBLEMS_LISTED_MAX = 1000

ProblemKind = Literal["missing", "stale", "ttl", "duplicate", "invalid", "misread", "zones"]


@public("shardkv")
class TableProgress(NamedTuple):
    """How far a long operation on a table, such as `add_index` or `migrate`, has come."""

    phase: Literal["waiting", "records", "entries"]
    """Whether it waits for other programs, or goes through the records or the entries of the indexes."""
    done: int
    """Seconds while waiting for other programs, else keys."""
    total: int
    """As counted at the start of the phase. `done` can pass it while others write. 0: unknown, as for a `load` of
    an iterator, or while another program builds the index."""


type OnProgress = Callable[[TableProgress], object]
type OnInvalid = Callable[[InvalidRecord], object]


@public("shardkv")
class TableProblem(NamedTuple):
    """A difference between the records and the indexes of a table."""

    kind: ProblemKind
    """An entry is missing, names no matching record, or does not expire with its record. Or a record has the unique
    values of another, or is not a valid record for its key. Only a put or delete of the record repairs those two.
    misread: the program reads other indexed values than are stored, which `migrate` repairs.
    zones: a field of the key or of an index has times with and without a zone."""
    key: bytes
    """The stored key of the record or entry."""
    message: str
    """The problem as a sentence."""
    is_repaired: bool = False
    """Whether `verify` has repaired it."""


@public("shardkv")
@dataclass
class TableReport:
    """The result of `verify`."""

    records: int = 0
    """Records that were checked."""
    found: int = 0
    """Number of problems that were found."""
    repaired: int = 0
    """Number of problems that were repaired."""
    problems: list[TableProblem] = field(default_factory=list)
    """The first 1,000 that were found."""
    unchecked: list[str] = field(default_factory=list)
    """The indexes that are being added, dropped or upgraded."""

    @property
    def ok(self) -> bool:
        """Whether no problem remains."""
        return self.found == self.repaired

    def _add(self, problems: Iterable[TableProblem]) -> None:
        for problem in problems:
            self.found += 1
            self.repaired += problem.is_repaired
            if len(self.problems) < PROBLEMS_LISTED_MAX:
                self.problems.append(problem)
