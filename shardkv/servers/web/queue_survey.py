"""Finds the queues of a cluster and counts their jobs, in the background.

Invariants: no viewer waits for a survey. One runs at a time, only on demand, and PAUSE_S after the previous one at the
earliest. The constants below bound its requests and the keys that it reads. It reads values only for
the headers of delayed jobs, and of those whose lease has ended.

`Queue.counts` does not serve here: a count visits every key of its range, while a scan can stop at a limit.
"""

import asyncio
import logging
from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic

from shardkv.client.aio.client import AsyncClient
from shardkv.client.core.connection_settings import DEFAULT_KEYSPACE, Target
from shardkv.errors import AuthError, ShardKVError, UnsupportedFormat
from shardkv.queues.aio.store import wall_us
from shardkv.queues.format import ALL_QUEUES, QueueKeys, StoredJob, queue_of
from shardkv.servers.web.collector import ClusterSample
from shardkv.servers.web.queue_figures import Figure, QueueFigures, QueueRow, QueueSample
from shardkv.transport.address import parse_address
from shardkv.wire.hello import Identity

log = logging.getLogger(__name__)

PAUSE_S = 10.0
REQUEST_TIMEOUT_S = 3.0
KEYSPACES_MAX = 100
QUEUES_MAX = 100
SEARCH_SCANS_MAX = 500
"""A keyspace and a queue each take one scan, but so does a key of another program that starts like those of queues."""
COUNT_MAX = 10_000
COUNT_OF_ALL_QUEUES_MAX = 100_000
"""For each state. The queues get equal shares."""
KEYS_PER_HEADER = 10
"""A survey reads this many times fewer headers than keys, because each comes with up to 2 KiB of payload."""
PRIORITY_SCANS_MAX = 8
"""For each queue, to find the oldest job beyond the counted ones."""
QUEUES_AT_ONCE = 8
"""So that the queues of an unavailable shard wait for their timeouts together."""

UNAVAILABLE = "A shard or router did not answer. See `shardkv cluster status`."
NO_SECRET = "Counting jobs needs the cluster's secret. Pass --secret-file to `shardkv web`."
NOT_A_JOB = "A queue has a key that is not a job. `shardkv queue` names it."

Connect = Callable[[str], AsyncClient[bytes]]
"""Creates a client of a keyspace."""


class QueueSurveyor:
    """Keeps the result of the last survey, and starts the next."""

    def __init__(self, me: Identity) -> None:
        self._me = me
        self._last: QueueSample | None = None
        self._task: asyncio.Task[None] | None = None
        self._fresh_until = 0.0

    def latest(self, cluster: ClusterSample) -> QueueSample | None:
        """Return the last result, None before the first, and start a survey if one is due."""
        if cluster.status is not None and self._task is None and monotonic() >= self._fresh_until:
            routers = [each for each in cluster.processes if each.role == "router"]
            addresses = [each.address for each in routers if each.up]
            keyspaces = [each.name for each in cluster.status.keyspaces]
            self._task = asyncio.create_task(self._refresh(addresses, keyspaces))
        return self._last

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _refresh(self, routers: list[str], keyspaces: list[str]) -> None:
        known = self._last.rows if self._last else []
        try:
            if routers:
                self._last = await QueueSurvey(partial(self._connect, routers), known).run(keyspaces)
            else:
                self._last = _failed(known, UNAVAILABLE)
        except Exception:
            log.exception("queue_survey_failed")
            self._last = _failed(known, "The survey failed. See the log of the web process.")
        finally:
            self._fresh_until = monotonic() + PAUSE_S
            self._task = None

    def _connect(self, routers: list[str], keyspace: str) -> AsyncClient[bytes]:
        target = Target([parse_address(address) for address in routers], self._me, keyspace)
        return AsyncClient(target, timeout=REQUEST_TIMEOUT_S, direct=False)


def _failed(known: Sequence[QueueRow], problem: str) -> QueueSample:
    return QueueSample(wall_us() // 1000, [QueueRow(row.keyspace, row.name, None) for row in known], problem=problem)


class QueueSurvey:
    """One pass over the queues. `known`: the rows of the previous one."""

    def __init__(self, connect: Connect, known: Sequence[QueueRow] = ()) -> None:
        self._connect = connect
        self._known = known
        self._scans_left = SEARCH_SCANS_MAX
        self._slots = asyncio.Semaphore(QUEUES_AT_ONCE)
        self._is_capped = False
        self._problem = ""

    async def run(self, keyspaces: Sequence[str]) -> QueueSample:
        at_ms = wall_us() // 1000
        found = await self._search_all(keyspaces)
        queues = sum(map(len, found.values()))
        count_max = min(COUNT_MAX, COUNT_OF_ALL_QUEUES_MAX // max(1, queues))
        rows: list[QueueRow] = []
        for keyspace, names in found.items():
            async with self._connect(keyspace) as db:
                rows += await asyncio.gather(*(self._row(db, name, count_max) for name in names))
        return QueueSample(at_ms, rows, self._is_capped, self._problem)

    async def _search_all(self, keyspaces: Sequence[str]) -> dict[str, list[str]]:
        """Return the names of the queues by keyspace. The fixed order keeps the same series from survey to survey."""
        ordered = sorted(keyspaces, key=lambda name: (name != DEFAULT_KEYSPACE, name))
        self._is_capped = len(ordered) > KEYSPACES_MAX
        found = {}
        room = QUEUES_MAX
        for keyspace in ordered[:KEYSPACES_MAX]:
            names = await self._search(keyspace, room + 1)
            if names[:room]:
                found[keyspace] = names[:room]
            room -= len(names)
            if room < 0:
                self._is_capped = True
                break
        return found

    async def _search(self, keyspace: str, wanted: int) -> list[str]:
        """Return the names of its first queues. If part of it cannot be read, those of the last survey are added."""
        names: set[str] = set()
        start = ALL_QUEUES
        problem = ""
        try:
            async with self._connect(keyspace) as db:
                while len(names) < wanted:
                    if not self._scans_left:
                        self._is_capped = True
                        break
                    self._scans_left -= 1
                    scan = db.scan(start, prefix=ALL_QUEUES, limit=1, keys_only=True, on_shard_error="partial")
                    keys = [key async for key in scan]
                    if scan.missing:
                        problem = UNAVAILABLE
                    if not keys:
                        break
                    name, start = queue_of(keys[0])
                    if name is not None:
                        names.add(name)
        except ShardKVError as error:
            problem = _problem_of(error)
        if problem:
            self._problem = problem
            names.update(row.name for row in self._known if row.keyspace == keyspace)
        return sorted(names)

    async def _row(self, db: AsyncClient[bytes], name: str, count_max: int) -> QueueRow:
        figures = None
        try:
            async with self._slots:
                figures = await _count(db, QueueKeys(name), count_max)
        except ShardKVError as error:
            self._problem = _problem_of(error)
        return QueueRow(db.keyspace, name, figures)


def _problem_of(error: ShardKVError) -> str:
    """Return a fixed sentence, because the error's own message can contain the name of a queue."""
    if isinstance(error, AuthError):
        return NO_SECRET
    return NOT_A_JOB if isinstance(error, UnsupportedFormat) else UNAVAILABLE


async def _count(db: AsyncClient[bytes], keys: QueueKeys, count_max: int) -> QueueFigures:
    async def count(prefix: bytes) -> int:
        return len(await _first_keys(db, prefix, b"", None, count_max + 1))

    def capped(number: int) -> Figure:
        return Figure(min(number, count_max), number > count_max)

    now_us = wall_us()
    waiting = await _first_keys(db, keys.waiting, b"", keys.first_not_due(now_us), count_max + 1)
    taken = await count(keys.running)
    leases = await _first_keys(db, keys.leases, b"", None, count_max + 1) if taken else []
    running = min(taken, len(leases))
    ready = capped(len(waiting) + taken - running)  # a job whose lease has ended is ready
    oldest_wait = await _oldest_wait(db, keys, waiting, now_us, has_all=len(waiting) <= count_max)
    headers_max = max(1, count_max // KEYS_PER_HEADER)
    if taken > running:
        jobs, held = await _first_jobs(db, keys, keys.running, b"", headers_max), set(leases)
        waits = [(now_us - job.header.since_us) / 1e6 for job in jobs if keys.lease_key(job.key) not in held]
        oldest_wait = Figure(max([oldest_wait.value, *waits]), oldest_wait.is_capped or taken > headers_max)
    delayed = await _first_jobs(db, keys, keys.delayed, keys.first_not_due(now_us), headers_max + 1)
    not_due = len(delayed)
    if not_due > headers_max:
        not_due = len(await _first_keys(db, keys.delayed, keys.first_not_due(now_us), None, count_max + 1))
    return QueueFigures(
        ready=Figure(ready.value, ready.is_capped or taken > count_max),
        running=capped(running),
        dead=capped(await count(keys.dead)),
        oldest_wait=oldest_wait,
        retrying=Figure(sum(job.header.attempts > 0 for job in delayed[:headers_max]), len(delayed) > headers_max),
        delayed=capped(not_due),
    )


async def _oldest_wait(
    db: AsyncClient[bytes], keys: QueueKeys, waiting: list[bytes], now_us: int, *, has_all: bool
) -> Figure:
    """Return the longest wait of the first job of each rank, and of the first delayed one.

    `waiting`: the first keys of the jobs that are ready or due. `has_all`: there are no others.
    """
    oldest_us = now_us
    start = keys.waiting
    scans_left = PRIORITY_SCANS_MAX
    is_capped = False
    while True:
        index = bisect_left(waiting, start)
        found = waiting[index : index + 1]
        if not found and not has_all:
            if not scans_left:
                is_capped = True
                break
            scans_left -= 1
            found = await _first_keys(db, keys.waiting, start, keys.first_not_due(now_us), 1)
        if not found:
            break
        rank, since_us = keys.place_of(found[0])
        oldest_us = min(oldest_us, since_us)
        if found[0].startswith(keys.delayed):
            break
        start = keys.after_rank(rank)
    return Figure((now_us - oldest_us) / 1e6, is_capped)


async def _first_keys(
    db: AsyncClient[bytes], prefix: bytes, start: bytes, stop: bytes | None, limit: int
) -> list[bytes]:
    return [key async for key in db.scan(start, stop, prefix=prefix, limit=limit, keys_only=True)]


async def _first_jobs(
    db: AsyncClient[bytes], keys: QueueKeys, prefix: bytes, start: bytes, limit: int
) -> list[StoredJob]:
    return [keys.read(key, value, 0) async for key, value in db.scan(start, prefix=prefix, limit=limit)]
