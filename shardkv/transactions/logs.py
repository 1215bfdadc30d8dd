"""The entries that an attempt appends to a log, whose keys are known only after its commit. Pure."""

from collections.abc import Callable
from dataclasses import dataclass, field

from shardkv.errors import InvalidArgument
from shardkv.public import public
from shardkv.wire.appends import stamped, under


@dataclass(slots=True)
class PendingLog:
    """The one log to which an attempt appends."""

    prefix: bytes
    entries: int = 0
    version: int | None = None
    """The version of the commit. None: the attempt is not known to have committed."""
    is_sent: bool = False
    """Whether `Attempt.commit_to_log` was called."""
    guards: set[bytes] = field(default_factory=set)
    """The keys that are in the footprint only because `Attempt.commit_to_log` has required their versions."""


@public("shardkv")
class Appended[Out = bytes]:
    """An entry of a log, as `tx.append` returns it."""

    __slots__ = ("_decode_key", "_log", "_stand_in")

    def __init__(self, log: PendingLog, stand_in: bytes, decode_key: Callable[[bytes], Out]) -> None:
        self._log, self._stand_in, self._decode_key = log, stand_in, decode_key

    @property
    def key(self) -> Out:
        """The key of the entry. Raises InvalidArgument unless the attempt that appended it has committed."""
        return self._decode_key(self._stored_key())

    def _stored_key(self) -> bytes:
        if self._log.version is None:
            raise InvalidArgument(
                "An entry has a key and a position only after its transaction has committed.",
                hint="Return the entry from the function, or use it after the block.",
            )
        return stamped(under(self._log.prefix, self._stand_in), self._log.version)


def second_home(prefix: bytes) -> InvalidArgument:
    """Return the error for a transaction that appends to this log, and has another log or home."""
    return InvalidArgument(
        f"A transaction that appends to {prefix[:40]!r} has its home there, so it takes no other log and no "
        "home=True. The call had no effect.",
        hint="Use one log for each transaction. A counter with the {tag} of the log shares its home without home=True.",
    )
