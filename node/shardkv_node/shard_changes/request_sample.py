"""`RequestSample`: some keys of the recent requests of a busy node, which show where a shard could be split.

Invariant: it takes a bounded number of keys per round, and costs nothing between the last of them and the next round.
"""

from collections import deque
from collections.abc import Callable

from shardkv.control.balance.load_split import LoadSplit, find_load_split
from shardkv.logs.format import root_of
from shardkv.topology.documents import TopologyBound
from shardkv.transport.meter import Meter
from shardkv.wire.appends import is_stand_in, log_of
from shardkv.wire.frames import Read, Request, Write, shard_of

KEYS_PER_ROUND = 100
KEYS_PER_FRAME = 4
"""A few, so that a round covers many callers. A large frame counts for more than a small one, but not by its rows."""
ROUNDS = 8
_STRIDE = 7919
"""A prime, so that the sampled places vary, and follow no pattern in the frames."""


class RequestSample:
    """The keys of the last ROUNDS rounds, by shard."""

    def __init__(self, meter: Meter) -> None:
        self._meter = meter
        self._rounds: deque[dict[int, list[bytes]]] = deque(maxlen=ROUNDS)
        self._wanted = 0
        self._place = 0

    def start_round(self) -> None:
        """Sample the next requests."""
        self._rounds.append({})
        self._wanted = KEYS_PER_ROUND
        self._meter.add_observer(self._observe)

    def stop(self) -> None:
        """Stop sampling, and forget the keys."""
        self._rounds.clear()
        self._meter.remove_observer(self._observe)

    def _observe(self, request: Request, reply: object) -> None:
        if not isinstance(request, Read | Write) or not request.routes or len(request.routes) != len(request.keys):
            return
        for _ in range(min(KEYS_PER_FRAME, len(request.keys))):
            self._place += _STRIDE
            self._wanted -= 1
            place = self._place % len(request.keys)
            key = bytes(request.keys[place])
            if is_stand_in(key):  # T54: a split there would stop all appends to its log
                key = log_of(key)
            key = root_of(key) or key  # or it would part the appends of a named log from the key that they check
            self._rounds[-1].setdefault(shard_of(request.routes[place]), []).append(key)
        if self._wanted <= 0:
            self._meter.remove_observer(self._observe)

    def judge(self, shard: int, token_of: Callable[[bytes], TopologyBound]) -> LoadSplit:
        """Return where the requests of a shard divide, or why they do not."""
        rounds = [[*map(token_of, each.get(shard, ()))] for each in self._rounds]
        half = len(rounds) // 2
        older = [token for tokens in rounds[:half] for token in tokens]
        newer = [token for tokens in rounds[half:] for token in tokens]
        return find_load_split(older, newer)
