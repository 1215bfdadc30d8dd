"""`Throttle`: a router keeps back the scans and counts that an overloaded node would only refuse.

Reading and refusing a request costs a node CPU time too. At five times its capacity, little would be left for the work.
So while a node reports a lasting overload, it gets only a multiple of what it answers. Those are the requests that it
would start first, by `rank_of`, so the parts of a call stay together. The others get its `refusal` from the sender.

An `AsyncClient` needs no throttle, since its windows shrink when a node refuses requests.

Invariant: it ends with the timeout of the last request that the node has refused, so it cannot outlast a burst.

Source: "Client-Side Throttling" in Beyer and others, "Site Reliability Engineering", 2016.
"""

import asyncio

from shardkv.errors import Overloaded, ShardKVError
from shardkv.transport.channel import Channel, sender_clock
from shardkv.wire.frames import Call, Refused, Reply
from shardkv.wire.operations import Work, is_short, rank_of, work_of

SENT_PER_ANSWER = 1.6
"""The node must still refuse enough to keep its requests ranked."""
SENT_SHARE_MIN = 0.05
"""The least share that is sent. Without answers, the sender would not learn that it may send more."""
ANSWER_WEIGHT = 0.15
"""Weight of the newest answer in the average."""


def asks_for_throttling(refusal: Refused) -> bool:
    """Return whether a server has long had too many requests of this kind, whichever their shards."""
    return refusal.code == Overloaded.code and refusal.detail.get("lasting") is True


class Throttle:
    """Which requests of one kind a node gets, from its first `refusal` on."""

    def __init__(self, refusal: Refused) -> None:
        self.refusal = refusal
        self._ends_at = 0.0
        self._answered_share = 1 / SENT_PER_ANSWER

    def has_ended(self, now: float) -> bool:
        return now > self._ends_at

    def note_refusal(self, deadline: float, rank: float) -> None:
        self._ends_at = max(self._ends_at, deadline)
        # A node that only has time to refuse sends no answers to learn from.
        self._answered_share += min(0.0, rank - self._answered_share) * ANSWER_WEIGHT

    def note_answer(self, rank: float) -> None:
        # Ranks are spread evenly, so those that are answered have a mean of half their share.
        self._answered_share += (2 * rank - self._answered_share) * ANSWER_WEIGHT

    def admits(self, rank: float) -> bool:
        return rank < max(SENT_SHARE_MIN, SENT_PER_ANSWER * self._answered_share)


class Throttles(dict[tuple[Channel, int, Work | None, bool], Throttle]):
    """The throttles of one sender: by node, caller, kind of work, and whether the requests are short."""

    def refusal_of(self, channel: Channel, request: Call) -> Refused | None:
        """Return the refusal of an overloaded node, if this request would only get it too."""
        now = asyncio.get_running_loop().time()
        key = channel, request.ctx, work_of(request), is_short(request)
        for ended in [key for key, each in self.items() if each.has_ended(now)]:
            del self[ended]
        throttle = self.get(key)
        if throttle is None or not channel.awaits_replies:  # the node may have nothing to do
            return None
        request.clock = sender_clock()
        return None if throttle.admits(rank_of(request)) else throttle.refusal

    def note_reply(self, channel: Channel, request: Call, reply: Reply | ShardKVError, deadline: float) -> None:
        key = channel, request.ctx, work_of(request), is_short(request)
        if isinstance(reply, Refused):
            if asks_for_throttling(reply):
                self.setdefault(key, Throttle(reply)).note_refusal(deadline, rank_of(request))
        elif key in self and not isinstance(reply, ShardKVError):
            self[key].note_answer(rank_of(request))
