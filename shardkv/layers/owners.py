"""`KeyOwner`: what a layer tells the tools about its keys. shardkv/key_owners.py asks all layers."""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable
from typing import ClassVar, Self

from shardkv.layers.blocking import RawStore
from shardkv.wire.spans import Span, next_prefix, overlap

ALL_KEYS: Span = b"", None
PROBLEMS_SHOWN = 10

type OnRepairing = Callable[[KeyOwner, int], object]
"""Gets the number of keys of an owner that are checked."""


class KeyOwner(ABC):
    """One table, queue or log."""

    KIND: ClassVar[str]
    SPACE: ClassVar[Span]
    """The range that has all owners of this kind."""
    PREFIX: ClassVar[re.Pattern[bytes]]
    """Matches the `prefix` of an owner, at the start of a key or a bound."""
    KEY: ClassVar[re.Pattern[bytes]]
    """Matches the same, but only in a key that has the form of the layer's own."""
    SAME_OWNER: ClassVar[re.Pattern[bytes]]
    """Matches a start that at most one owner of this kind has, so that a search can skip all keys with it."""
    HOW_TO_DELETE: ClassVar[str]
    """Says how to delete a part of it."""

    def __init__(self, name: str, prefix: bytes, spans: list[Span]) -> None:
        self.name = name
        self.prefix = prefix
        self.spans = spans
        """The ranges of its keys. Other programs may have keys there too."""

    def __str__(self) -> str:
        return f"the {self.KIND} {self.name!r}"

    @classmethod
    @abstractmethod
    def existing(cls, db: RawStore, prefixes: Collection[bytes]) -> list[Self]:
        """Return the owners with these prefixes that exist."""

    @classmethod
    @abstractmethod
    def at_risk(cls, db: RawStore | None, prefix: bytes, span: Span) -> KeyOwner | None:
        """Return the owner with this prefix, if a range of saved keys may be part of it. `db`: where they go."""

    @property
    def whole(self) -> Span:
        return starting_with(self.prefix)

    def owns(self, key: bytes) -> bool:
        return key.startswith(self.prefix) and self.KEY.match(key) is not None

    def has_keys(self, db: RawStore, spans: Iterable[Span]) -> bool:
        """Return whether it has a key in any of these ranges."""
        common = filter(None, (overlap(own, span) for span in spans for own in self.spans))
        return any(any(map(self.owns, db.scan(*span, keys_only=True))) for span in common)

    def can_repair(self, span: Span) -> bool:
        """Return whether `repair` makes it consistent after any plain writes to this part of its keys."""
        return False

    @property
    def needs_repair(self) -> bool:
        """Whether `repair` may have work to do."""
        return True

    @abstractmethod
    def repair(self, db: RawStore, span: Span, on_progress: OnRepairing) -> None:
        """Make it consistent after plain writes to a range, while programs use it. It is safe to repeat.

        After all other repairs, it raises InvalidArgument or UniqueViolation for what only the user can decide.
        """


def starting_with(prefix: bytes) -> Span:
    return prefix, next_prefix(prefix)


def listed(problems: list[str], count: int) -> str:
    """Return the lines for the first of `count` problems."""
    more = [f"There are {count - PROBLEMS_SHOWN:,} more."] * (count > PROBLEMS_SHOWN)
    return "\n".join([*problems[:PROBLEMS_SHOWN], *more])
