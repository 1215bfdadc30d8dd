"""`RequestSample`: some keys of the recent requests of a busy node, which show where a shard could be split.

Invariant: it takes a bounded number of keys per round, and costs nothing between the last of them and the next round.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

from shardkv.control.balance.load_split import PASSING, LoadSplit, SampledCall, find_load_split
from shardkv.topology.documents import ShardDocument
from shardkv.topology.tokens import hash_token
from shardkv.transport.serving.meter import Meter
from shardkv.wire.frames import Answer, Call, Read, Request, Values, Write, Written, shard_of
from shardkv.wire.messages import Count, CountReply, Kind, Op, Page, ScanRequest
from shardkv.wire.operations import routes_of
from shardkv.wire.scan_many import ManyPages
from shardkv.wire.transactions import is_commit
from shardkv_node.shard_changes.key_groups import group_of

KEYS_PER_ROUND = 100
KEYS_PER_FRAME = 4
"""A few, so that a round covers many callers. A large frame counts for more than a small one, but not by its rows."""
ROUNDS = 8
COMMIT_KEYS_MAX = 64
"""Keys of a transaction among which its first and last are sought."""
SHORT_SCAN_ROWS = 256
"""A scan of more rows takes its time for these, so a bound within it divides its work."""
_STRIDE = 7919
"""A prime, so that the sampled places vary, and follow no pattern in the frames."""
_STORING = (Kind.PUT, Kind.INCR, Kind.APPEND)


class _Keys(NamedTuple):
    """A `SampledCall` that still has keys in place of tokens."""

    keys: Sequence[bytes]
    stored: Sequence[bytes]
    is_whole: bool = False
    is_scan: bool = False


class RequestSample:
    """The calls of the last ROUNDS rounds, by shard."""

    def __init__(self, meter: Meter) -> None:
        self._meter = meter
        self._rounds: deque[defaultdict[int, list[_Keys]]] = deque(maxlen=ROUNDS)
        self._wanted = 0
        self._place = 0

    def start_round(self) -> None:
        """Sample the next requests."""
        self._rounds.append(defaultdict(list))
        self._wanted = KEYS_PER_ROUND
        self._meter.add_observer(self._observe)

    def stop(self) -> None:
        """Stop sampling, and forget the keys."""
        self._rounds.clear()
        self._meter.remove_observer(self._observe)

    def _observe(self, request: Request, reply: Any) -> None:
        if not isinstance(request, Call):
            self._observe_rows(request, reply)
        elif type(reply) is Answer and (call := self._scan_of(request, reply.payload)):
            self._wanted -= len(call.keys)
            for route in routes_of(request):
                self._rounds[-1][shard_of(route)].append(call)
        if self._wanted <= 0:
            self._meter.remove_observer(self._observe)

    def _observe_rows(self, request: Read | Write, reply: Any) -> None:
        keys, routes = request.keys, request.routes
        if not routes or len(routes) != len(keys):
            return
        is_whole = isinstance(request, Write) and is_commit(request)
        places = self._places(len(keys))
        if is_whole:  # its ends decide which bounds it crosses
            own = [
                place for place in range(1, len(keys), 1 + len(keys) // COMMIT_KEYS_MAX) if routes[place] == routes[0]
            ]
            own.sort(key=lambda place: bytes(keys[place]))
            places = [*dict.fromkeys(own[:1] + own[len(own) // 2 :][:1] + own[-1:])]
        calls = defaultdict[tuple[int, int], list[int]](list)
        for place in places:
            calls[shard_of(routes[place]), place if request.apart else 0].append(place)
        for (shard, _), own in calls.items():
            stored = [bytes(keys[place]) for place in own if _is_stored(request, reply, place)]
            self._rounds[-1][shard].append(_Keys([bytes(keys[place]) for place in own], stored, is_whole))
        self._wanted -= len(places)

    def _scan_of(self, call: Call, answer: object) -> _Keys | None:
        """Return the keys of a scan or a short count. One that has found none counts for its start."""
        if call.op == Op.SCAN and isinstance(answer, Page):
            found = answer.keys
            if not found:  # one that continues after an entry of a log counts for that log
                return _Keys([ScanRequest.decode(call.payload).start.removesuffix(b"\0")], [], is_scan=True)
            is_short = len(found) <= SHORT_SCAN_ROWS
            places = {0, len(found) // 2, len(found) - 1} if is_short else self._places(len(found))
            keys = [bytes(found[place]) for place in places]
            return _Keys(keys, keys, is_short, is_scan=True)
        if call.op == Op.SCAN_MANY and isinstance(answer, ManyPages):
            pages = (answer.pages[place] for place in self._places(len(answer.pages)))
            keys = [bytes(page.keys[0]) for page in pages if page is not None and page.keys]
            return _Keys(keys, keys, is_scan=True) if keys else None
        if call.op == Op.COUNT and isinstance(answer, CountReply) and answer.count <= SHORT_SCAN_ROWS:
            return _Keys([Count.decode(call.payload).start], [], is_scan=True)
        return None

    def _places(self, count: int) -> list[int]:
        """Return a few places, spread evenly over this many rows."""
        self._place += _STRIDE
        taken = min(KEYS_PER_FRAME, count)
        return [(self._place + number * count // taken) % count for number in range(taken)]

    def judge(self, shard: ShardDocument, last_version: int) -> LoadSplit:
        """Return where the load of a shard divides, or why it does not. `last_version`: the newest one of the store."""
        token_of = partial(group_of, last_version=last_version)
        convert = partial(_in_range, shard, token_of) if isinstance(shard.start, bytes) else _hashed
        rounds = [convert(each.get(shard.id, ())) for each in self._rounds]
        half = len(rounds) // 2
        older = [call for calls in rounds[:half] for call in calls]
        newer = [call for calls in rounds[half:] for call in calls]
        split = find_load_split(older, newer)
        return LoadSplit(obstacle=PASSING) if split.obstacle and len(rounds) < ROUNDS else split


def _is_stored(request: Read | Write, reply: Any, place: int) -> bool:
    """Whether the reply shows that the key of a row exists."""
    if type(reply) not in (Values, Written) or reply.problems or reply.places is not None:
        return False
    if isinstance(request, Read):
        return reply.values[place] is not None
    return (request.kinds if isinstance(request.kinds, int) else request.kinds[place]) in _STORING


def _in_range(shard: ShardDocument, token_of: Callable[[bytes], bytes], calls: Iterable[_Keys]) -> list[SampledCall]:
    """The keys of a tag or a log count as one, so that no bound cuts them. A scan also names the next shards."""
    start: Any = shard.start
    stop: Any = shard.stop

    def tokens_of(keys: Sequence[bytes]) -> list[bytes]:
        return [token_of(key) for key in keys if start <= key and (stop is None or key < stop)]

    sampled = (SampledCall(tokens_of(each.keys), tokens_of(each.stored), each.is_whole, each.is_scan) for each in calls)
    return [call for call in sampled if call.tokens]


def _hashed(calls: Iterable[_Keys]) -> list[SampledCall]:
    """Any token is a safe bound. Scans are left out, since most read all shards."""
    tokens = ([*map(hash_token, each.keys)] for each in calls if not each.is_scan)
    return [SampledCall(each, each) for each in tokens]
