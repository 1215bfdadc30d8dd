"""`ClientLiveness`: whether a Redis or JSON client still waits for its command, and whether an outage has delayed that.

Such a client sends no write ids. When it times out in an outage, it disconnects and sends the command again. If the
router kept each copy until the shard is back, it would apply them all.

Invariant: once a client has left a command that has waited for an unavailable shard, no write of this command or a
later one is sent, whether or not a copy was sent before. The exceptions are writes that may have been applied and are a
commit, or one write for several clients: those are retried until their outcome is known. Without such a wait, leaving
drops nothing.
"""

from collections.abc import Sequence

from shardkv.errors import ShardKVError, ShardUnavailable


class ClientLiveness:
    """The state of one connection."""

    __slots__ = ("has_left", "met_outage")

    def __init__(self) -> None:
        self.has_left = False
        self.met_outage = False

    @property
    def is_abandoned(self) -> bool:
        """Whether its writes must be dropped."""
        return self.met_outage and self.has_left

    def end_command(self) -> None:
        """Forget the outage, if the client has stayed through it."""
        self.met_outage &= self.has_left


class SharedLiveness(ClientLiveness):
    """The liveness of work that is done for several connections. It is abandoned as soon as one of them is."""

    __slots__ = ("members",)

    def __init__(self) -> None:
        super().__init__()
        self.members: list[ClientLiveness] = []

    @property
    def is_abandoned(self) -> bool:
        return any(each.has_left and (each.met_outage or self.met_outage) for each in self.members)


class LivenessSource:
    """A connection whose rows come from such clients."""

    def liveness_of(self, request_id: int, places: Sequence[int]) -> list[tuple[ClientLiveness, Sequence[int]]]:
        """Group these rows of an open frame by their client."""
        raise NotImplementedError


def abandoned_error() -> ShardUnavailable:
    """Return the error for a dropped write. A client that has closed only its sending side still gets it."""
    return ShardUnavailable(
        "The client closed the connection while its command waited for an unavailable shard, so the write was dropped.",
        detail={"abandoned": True},
        hint="Send it again, and keep the connection open until the reply.",
    )


def was_abandoned(error: ShardKVError) -> bool:
    return "abandoned" in error.detail
