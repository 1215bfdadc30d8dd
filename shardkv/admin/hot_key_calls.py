"""The method of `Admin` that names hot keys."""

import random
import time
from collections.abc import Callable

from msgspec.structs import replace

from shardkv.admin.admin_connection import AdminConnection
from shardkv.base.units import plain_number
from shardkv.client.core.connection_settings import Target
from shardkv.control.status.hot_keys import HotKeys, rank_loads, with_conflicts
from shardkv.control.status.status import Shard
from shardkv.errors import InvalidArgument, UnknownOperation
from shardkv.wire.hot_keys import WINDOW_MS_MAX, KeySample, SampleReply, SampleRequest
from shardkv.wire.messages import Op

SECONDS_MAX = 3600
ROWS_MAX = 30_000
KEY_BYTES_MAX = 32 << 20
"""The limits of the sample over all seconds and nodes."""


class HotKeyCalls:
    """A part of `Admin`."""

    _connection: AdminConnection
    _target: Target

    def hot_keys(
        self,
        keyspace: str | None = None,
        *,
        shard: int | None = None,
        seconds: float = 5.0,
        limit: int = 10,
        on_progress: Callable[[float], object] | None = None,
    ) -> HotKeys:
        """Sample the calls of all keyspaces for `seconds`, and return the hottest keys and prefixes.

        `keyspace`, `shard`: sample only this one. A keyspace in the URL narrows it too. `limit`: the length of each
        list. `on_progress` is called with the seconds that have passed. It needs the right "monitor", and sees only the
        keys that the caller may read.

        A call counts once for each row that it reads, writes or deletes, also in a snapshot. The rows of a count or a
        range delete count for the prefix of its range, and those of a transaction for the shard that commits it.
        Watches are not counted. A shard's keys are followed through a split or move. Raises UnknownKeyspace, and
        AuthError if the caller may read none of the keys.

        A conflict counts for the key that has caused it. With `shard`, the commits that other shards refuse are
        missing. A conflict before the commit counts when the next attempt reserves its keys.
        """
        seconds = plain_number(seconds)
        if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 < seconds <= SECONDS_MAX:
            raise InvalidArgument(f"A sample takes more than 0 and at most {SECONDS_MAX} seconds, not {seconds!r}.")
        limit = plain_number(limit)
        if isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:
            raise InvalidArgument(f"The limit is an integer of at least 1, not {limit!r}.")
        request = self._sample_request(keyspace, shard)
        sample = KeySample(ROWS_MAX, KEY_BYTES_MAX, random.random)
        conflicts = KeySample(ROWS_MAX, KEY_BYTES_MAX, random.random)
        silent: dict[str, str] = {}
        sampled_s = threshold = 0.0
        started = time.monotonic()
        while True:
            passed_s = time.monotonic() - started
            if on_progress is not None:
                on_progress(passed_s)
            request.window_ms = max(1, min(WINDOW_MS_MAX, round((seconds - passed_s) * 1000)))
            reply = self._sample_once(request)
            sample.offer((load.weight for load in reply.loads), reply.loads.__getitem__)
            conflicts.offer((load.weight for load in reply.conflicts), reply.conflicts.__getitem__)
            sampled_s += reply.seconds
            threshold = max(threshold, reply.threshold, sample.threshold)
            silent |= reply.silent
            if time.monotonic() - started >= seconds:
                break
        hottest = rank_loads(
            request.keyspace if request.keyspaces is None else "", sample.estimates(), sampled_s, threshold, limit
        )
        hottest = with_conflicts(hottest, conflicts.estimates(), limit)
        return replace(hottest, silent=silent, is_restricted=reply.is_restricted)

    def _sample_request(self, keyspace: str | None, number: int | None) -> SampleRequest:
        if number is None:
            if (named := self._target.narrowed(keyspace)) is None:
                return SampleRequest(self._target.keyspace, None, None, WINDOW_MS_MAX, keyspaces={})
            return SampleRequest(named, None, None, WINDOW_MS_MAX)
        for shard in self._connection.query("shards", list[Shard], keyspace=keyspace):
            if shard.id == number:
                return SampleRequest(shard.keyspace, shard.start, shard.stop, WINDOW_MS_MAX)
        where = "" if keyspace is None else f" in keyspace {keyspace!r}"
        raise InvalidArgument(f"There is no shard {number!r}{where}.", hint="See `shardkv shard list`.")

    def _sample_once(self, request: SampleRequest) -> SampleReply:
        try:
            return self._connection.call(Op.SAMPLE_KEYS, request, SampleReply, takes_s=request.window_ms / 1000)
        except UnknownOperation:
            raise UnknownOperation(
                "The process at this address cannot sample keys.", hint="Connect to a router."
            ) from None
