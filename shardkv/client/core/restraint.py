"""`Restraint`: a client keeps back the requests that an overloaded node would only refuse. Time is an argument.

Reading and refusing a request costs a node CPU time too. At five times its capacity, little would be left for the work.
So while a node reports a lasting overload, it gets only a multiple of what it answers. Those are the requests that it
would start first, by `rank_of`, so the parts of a call stay together. The others get its `refusal` from the client.

Invariant: it ends with the timeout of the last request that the node has refused, so it cannot outlast a burst.

Source: "Client-Side Throttling" in Beyer and others, "Site Reliability Engineering", 2016.
"""

from __future__ import annotations

from shardkv.errors import Overloaded
from shardkv.wire.frames import Refused

SENT_PER_ANSWER = 1.6
"""The node must still refuse enough to keep its requests ranked."""
SENT_SHARE_MIN = 0.05
"""Without answers, the client would not learn that it may send more."""
ANSWER_WEIGHT = 0.15
"""Weight of the newest answer in the average."""


def asks_for_restraint(refusal: Refused) -> bool:
    """Return whether a server has long had too many requests of this kind, whichever their shards."""
    return refusal.code == Overloaded.code and refusal.detail.get("lasting") is True


class Restraint:
    """Which requests of one kind a node gets, from its first `refusal` on."""

    def __init__(self, refusal: Refused) -> None:
        self.refusal = refusal
        self._ends_at = 0.0
        self._answered_share = 1 / SENT_PER_ANSWER

    def has_ended(self, now: float) -> bool:
        return now > self._ends_at

    def note_refusal(self, deadline: float) -> None:
        self._ends_at = max(self._ends_at, deadline)

    def note_answer(self, rank: float) -> None:
        # Ranks are spread evenly, so those that are answered have a mean of half their share.
        self._answered_share += (2 * rank - self._answered_share) * ANSWER_WEIGHT

    def admits(self, rank: float) -> bool:
        return rank < max(SENT_SHARE_MIN, SENT_PER_ANSWER * self._answered_share)
