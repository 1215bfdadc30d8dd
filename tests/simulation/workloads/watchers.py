"""Programs that watch keys, and the check of their events against what the nodes have sequenced.

Every write is noted when a node sequences it, with the version that its key had there. So a watcher's events for a key
must form a chain, without gaps or repeats, and at the end add up to the rows of the cluster. A watch may expire only
with an excuse: a short `keep`, a small or freed history, a full disk, an accepted loss, a replaced keyspace,
or a change of its kind.

A watch that is caught up must have its initial rows, and the batch that was acknowledged just before `catch_up`. While
the cluster is healthy, and once it is ready again, every watch must catch up, and name no shard as missing.
"""

import asyncio
from collections import defaultdict
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import count
from types import SimpleNamespace

from shardkv import AsyncClient, Client, WriteBatch, errors
from shardkv.client.core import watch as client
from shardkv.wire import watch as wire
from shardkv.wire.spans import next_prefix
from shardkv_node.engine.group_writer import GroupWriter
from shardkv_node.engine.rows.columns import DELETE, expand_kinds, expand_u64
from shardkv_node.watch import expiries, history_manager, reader
from tests.simulation.checks.recovered_rows import raw_version
from tests.simulation.workloads.clients import COUNTERS, LOCKS, OTHER, REFUSALS, REGISTERS
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import found, note, rng

WEEK_S = 7 * 24 * 3600
OWN_KEYS = [b"%c-watched-%d" % (letter, number) for letter in b"2gu" for number in range(2)]
"""Written with TTLs and in batches. No other program uses them."""
STAMPED_KEYS = [b"%c-stamped" % letter for letter in b"2hnt"]
"""Written together before a `catch_up`, and never deleted."""
BATCH_KEYS = [b"g-batch-%d" % number for number in range(24)]
"""Written in batches that fill several change rows."""
EVERYTHING = (b"", None)
BATCHES = (b"g-", next_prefix(b"g-"))
SPANS = [
    *[EVERYTHING] * 2,
    *[(b"0", b"m"), (b"g", b"u-watched-1"), (b"k", None), (b"2-", next_prefix(b"2-"))],
    *[(key, key + b"\0") for key in (COUNTERS[1], OWN_KEYS[2], LOCKS[0])],
]
EXPECTED = (*REFUSALS, errors.RoutingError, errors.OutcomeUnknown, errors.DiskFull)
CATCH_UP_S, CALM_WAIT_S = 20, 3


@dataclass(frozen=True)
class Sequenced:
    value: bytes | None
    expiry_ms: int
    previous: int
    """The version of the key's last row, also of a deleted or expired one. 0: none, or compaction has dropped it."""
    at: float
    lead_ms: int
    """How far the clock of its node was ahead of the scheduler's."""


class Watchers:
    """What all watchers of a story share. Create it before the first write."""

    def __init__(self, story):
        self.story, self.observers = story, []
        self.writes = defaultdict(list)
        """By key and version. Keyspaces share neither a counter nor their keys, so there may be several."""
        self.clock_ms = 0
        """The highest expiry clock at the time of the last group, of any node that has ever sequenced one."""
        self._clock_lead_ms = 0
        """How far that clock is ahead of the scheduler's. A key may expire on another node than it was written on."""
        self.history_is_small, self._keeps = False, [10, WEEK_S, WEEK_S, WEEK_S]
        self._full_until, self._quiet, self._values = 0.0, False, count()
        self._is_finishing = False
        sequence_group = GroupWriter.sequence_group

        def noting(writer, writes, **options):
            group = sequence_group(writer, writes, **options)
            self._note(writer, group)
            return group

        GroupWriter.sequence_group = noting
        self._look_at_disks()

    def _note(self, writer, group):
        clock_ms, now_ms = writer._clock.time_ms(), int(1000 * scheduler.peek())
        self._clock_lead_ms = max(self._clock_lead_ms, clock_ms - now_ms)
        self.clock_ms = max(self.clock_ms, now_ms + self._clock_lead_ms)
        latest = {}
        for rows in group.rows:
            n = len(rows.keys)
            numbers = [rows.tablets] * n if isinstance(rows.tablets, int) else rows.tablets
            columns = expand_u64(rows.versions, n), expand_kinds(rows.kinds, n), expand_u64(rows.expiries, n)
            for number, key, value, version, kind, expiry_ms in zip(
                numbers, rows.keys, rows.values, *columns, strict=True
            ):
                if not (tablet := writer._catalog.tablets[number]).records_of:
                    last, previous = latest.get((number, key)) or (raw_version(tablet, key), 0)
                    if last == version:  # only the last row of a key in one write counts
                        self.writes[key, version].pop()
                    else:
                        previous = last
                    latest[number, key] = version, previous
                    value = None if kind == DELETE else value
                    self.writes[key, version].append(
                        Sequenced(value, expiry_ms, previous, scheduler.peek(), clock_ms - now_ms)
                    )

    def clock_ms_of(self, write):
        """Return the latest time by which a write can have expired so far."""
        cluster = self.story.cluster
        is_skewed = any(machine.clock.offset_s for machine in cluster.machines.values())
        if cluster.shape.replicas == 1 and any(cluster.shape.clock_offsets_s) and is_skewed:
            return 1000 * (scheduler.peek() + 1) + write.lead_ms  # a move keeps its TTL, to within a second
        return self.clock_ms

    def _look_at_disks(self):
        if any(machine.disk.room is not None for machine in self.story.cluster.machines.values()):
            self._full_until = scheduler.peek() + 10
        scheduler.after(0.09, self._look_at_disks)

    def has_excuse(self, observer):
        """Whether something has happened that may expire the cursor of a watcher."""
        if observer.may_expire or self.history_is_small or self._full_until > observer.called_at:
            return True
        if self.story.cluster.history.has_changed_kind(observer.keyspace, since=observer.called_at - 10):
            return True
        return self.story.operations.history_freed_until > observer.called_at or self.was_replaced(observer)

    def was_replaced(self, observer):
        """Whether the operator has dropped or restored keys of a watcher, or some were lost."""
        return any(
            each.action.place == observer.keyspace
            and each.waiver != "power_loss"  # a watch reports only what is synced
            and each.end > observer.called_at - 10
            and each.extent.overlaps(observer.start, observer.stop)
            for each in self.story.cluster.history.events
        )

    @contextmanager
    def _expecting(self, *more):
        cluster, started_at = self.story.cluster, scheduler.peek()
        try:
            yield
        except errors.ShardKVError as error:
            if not isinstance(error, (*EXPECTED, *more)) and not cluster.is_io_error(error, since=started_at):
                raise

    # Random programs

    def start(self):
        if rng.random() < 0.4:  # ranges end and rows are trimmed within the few seconds of a schedule
            wire.KEEP_MS_MIN = history_manager.FIRST_MINUTE_MS = history_manager.RETURN_MS = 0
            self._keeps = [1, 1, WEEK_S]
        if rng.random() < 0.25:
            self.history_is_small, share = True, history_manager.fair_share
            history_manager.fair_share = lambda sizes, _: share(sizes, 3000)
        if rng.random() < 0.2:  # a listing takes several answers
            client.ANSWER_BYTES, reader.STEP_ROWS = 1, 5
        expiries.NEAR_MIN = rng.choice([1, expiries.NEAR_MIN])
        programs = [
            self._keep_watching([EVERYTHING], pause_s=1, resumes=rng.choice([0, 0.05])),
            self._keep_watching(
                [BATCHES, *(sorted(rng.sample(BATCH_KEYS, 2)) for _ in range(3))],
                pause_s=0.3,
                resumes=0.8,
                keeps=[WEEK_S],
            ),
            self._keep_watching(SPANS, pause_s=3, resumes=rng.choice([0, 0.05, 0.3])),
        ]
        for number, program in enumerate(programs, 1):
            scheduler.Loop(f"watcher-{number}").create_task(_reporting(program))
        loop = scheduler.Loop("writer")
        loop.create_task(_reporting(self._write()))
        loop.create_task(_reporting(self._write_large_batches()))
        for _ in range(2):
            loop.create_task(_reporting(self._share_a_lock()))

    def _keyspace(self):
        return OTHER if OTHER in self.story.cluster.topology.keyspaces and rng.random() < 0.3 else "default"

    async def _keep_watching(self, spans, *, pause_s, resumes, keeps=None):
        """`pause_s`: before each watch, at most. `resumes`: the chance that it resumes from its cursor after a poll."""
        clients = {name: AsyncClient(ROUTERS, keyspace=name, timeout=4) for name in ("default", OTHER)}
        while True:
            await asyncio.sleep(rng.uniform(0, pause_s))
            keyspace, (start, stop), keep = (
                self._keyspace(),
                rng.choice(spans),
                rng.choice(keeps or self._keeps),
            )
            observer = Observer(self, keyspace, start, stop, initial=rng.random() < 0.6, may_expire=keep < WEEK_S)
            with self._expecting():
                watch = await clients[keyspace].watch(start=start, stop=stop, initial=observer.initial, keep=keep)
                observer.on_start()
                try:
                    await self._follow(clients[keyspace], watch, observer, resumes)
                except errors.CursorExpired as error:
                    observer.on_expired(error)

    async def _follow(self, db, watch, observer, resumes):
        """Take events in small bites, catch up, nap, and resume from the cursor."""
        naps = rng.choice([0, 0.02, 0.2]) if resumes < 0.5 else 0
        catches_up = rng.choice([0, 0.05, 0.15])
        while True:
            if (rng.random() < catches_up and not self._quiet) or (self._is_finishing and not observer.is_settled):
                await self._catch_up(db, watch, observer)
            limit = rng.choice([1, 2, 5, None])
            await self._poll(watch, observer, limit)
            if limit is None and client.ANSWER_BYTES > 1 and not self._is_finishing:
                await asyncio.sleep(rng.uniform(0, 0.4))  # so that the next page has several writes
            if rng.random() < naps and not self._quiet:
                observer.missing_since = None
                await asyncio.sleep(rng.choice([0.1, 1, 5]))
            if rng.random() < resumes and not self._quiet:
                await watch.close()
                cursor, watch = watch.cursor, None
                while watch is None:
                    await asyncio.sleep(rng.choice([0, 0, 0, 0.3]))
                    with self._expecting():
                        watch = await db.watch(start=observer.start, stop=observer.stop, cursor=cursor)

    async def _catch_up(self, db, watch, observer):
        """Write to several shards, and check that catching up brings all of it."""
        batch, stamp, is_last = WriteBatch(), b"%d" % next(self._values), self._is_finishing
        batch.put_many(STAMPED_KEYS, [stamp] * len(STAMPED_KEYS))
        acknowledged, by_task = None, rng.random() < 0.3
        with self._expecting(errors.TransactionConflict):
            if not self._quiet and rng.random() < 0.8:
                await db.write(batch, atomic=rng.random() < 0.7)
                acknowledged = stamp
        observer.is_settled, started_at = False, scheduler.peek()
        waiter = asyncio.ensure_future(self._wait_caught_up(watch, observer, acknowledged)) if by_task else None
        if waiter is None:
            watch.catch_up()
        try:
            while not (waiter.done() if waiter else watch.is_caught_up):
                events = observer.events
                await self._poll(watch, observer, limit=rng.choice([1, None]))
                if client.ANSWER_BYTES == 1 and observer.events > events:
                    started_at = scheduler.peek()  # a backlog then takes a round trip for each write
                if self._is_overdue(observer, started_at):
                    found(f"A watch does not catch up on a healthy cluster: {observer}")
        finally:
            if waiter is not None:
                waiter.cancel()
        if waiter is None:
            observer.on_caught_up(acknowledged)
        observer.is_settled = is_last and not watch.missing

    async def _wait_caught_up(self, watch, observer, stamp):
        with suppress(errors.CursorExpired):  # the reader gets it too
            await watch.wait_caught_up(WEEK_S)
            observer.on_caught_up(stamp)

    async def _poll(self, watch, observer, limit):
        for event in await watch.poll(1, limit=limit):
            observer.on_event(event)
        observer.missing_since = (observer.missing_since or scheduler.peek()) if watch.missing else None
        if watch.missing and self._is_overdue(observer, observer.missing_since):
            found(f"A watch misses a shard of a healthy cluster: {observer}: {watch.missing[0].error!r}")

    def _is_overdue(self, observer, since):
        """Whether a watch has waited for longer than a shard change takes, although the cluster was calm."""
        calm_since = scheduler.peek() - CALM_WAIT_S
        return observer.keyspace == "default" and since < calm_since and self.story.cluster.progress.is_calm(calm_since)

    async def _write(self):
        clients = {name: AsyncClient(ROUTERS, keyspace=name, timeout=4) for name in ("default", OTHER)}
        while not self._quiet:
            db, key, value = clients[self._keyspace()], rng.choice(OWN_KEYS), b"%d" % next(self._values)
            batch = WriteBatch()
            for other in rng.choices(OWN_KEYS, k=4):
                batch.put(other, value, ttl=rng.choice([None, 0.5])) if rng.random() < 0.7 else batch.delete(other)
            calls = [
                *[lambda: db.put(key, value, ttl=rng.choice([0.01, 0.3, 2]))] * 3,  # noqa: B023
                lambda: db.expire(key, 1),  # noqa: B023
                lambda: db.persist(key),  # noqa: B023
                lambda: db.pop(key),  # noqa: B023
                lambda: db.delete_range(prefix=key[:-1]),  # noqa: B023
                lambda: db.write(batch, atomic=False),  # noqa: B023
                lambda: db.write(batch),  # noqa: B023
            ]
            with self._expecting(errors.TransactionConflict):
                await rng.choice(calls)()
            await asyncio.sleep(rng.expovariate(4))

    async def _write_large_batches(self):
        db = AsyncClient(ROUTERS, timeout=1)
        while not self._quiet:
            batch = WriteBatch()
            batch.put_many(rng.sample(BATCH_KEYS, 18), [b"%d" % next(self._values)] * 18)
            with self._expecting(errors.TransactionConflict):
                await db.write(batch, atomic=rng.random() < 0.2)
            await asyncio.sleep(rng.expovariate(2))

    async def _share_a_lock(self):
        db, history = AsyncClient(ROUTERS, timeout=4), self.story.cluster.history
        while not self._quiet:
            started_at = scheduler.peek()
            with self._expecting():
                async with db.lock(b"h-lock", ttl=1.5, wait=3, auto_extend=True) as lock:
                    history.add_number("default", b"h-lock", lock.fence, started_at)
                    await asyncio.sleep(rng.choice([0.1, 2]))
            await asyncio.sleep(rng.expovariate(1))

    # The end

    def stop(self):
        self._quiet = True

    def finish(self):
        """Check that every watcher arrives at the rows of the cluster, or has expired. Requires a ready cluster."""
        self._is_finishing, end = True, scheduler.peek() + CATCH_UP_S
        while (behind := self._behind()) and scheduler.peek() < end:
            scheduler.run(0.5)
        if behind:
            found(f"A watcher has not seen the last write of a key: {behind}")
        elif not scheduler.run(CATCH_UP_S, lambda: not self._unsettled()):
            found(f"A watch does not catch up on a ready cluster: {self._unsettled()[0]}")

    def _unsettled(self):
        return [each for each in self.observers if not each.expired and not each.is_settled]

    def _behind(self):
        observers, keyspaces = (
            [each for each in self.observers if not each.expired],
            self.story.cluster.topology.keyspaces,
        )
        for name in sorted({each.keyspace for each in observers}):
            rows = {}
            if name in keyspaces:
                with Client(ROUTERS, keyspace=name, timeout=10) as db:
                    rows = {key: version for key, _, version in db.scan(with_version=True)}
            for observer in observers:
                observer.read()
                lacks = observer.lacks(rows) if name in keyspaces else "its keyspace is gone"
                if lacks and observer.keyspace == name and not observer.expired:
                    return f"{observer}: {lacks}"
        return None

    def _check_follow(self):
        operations, following = self.story.operations, self.story.operations.following
        as_observer = SimpleNamespace(
            may_expire=operations.has_unfollowed,
            keyspace="default",
            called_at=following.started_at,
            start=b"",
            stop=None,
        )
        if following.expiries and not self.has_excuse(as_observer):
            found(f"The cursor of `follow` expired without a reason: {following.expiries[0]}")

    def check(self):
        for observer in self.observers:
            if observer.expired and not self.has_excuse(observer):
                found(f"A cursor expired without a reason: {observer}: {observer.expired}")
        self._check_follow()
        events, expired = (
            sum(each.events for each in self.observers),
            sum(bool(each.expired) for each in self.observers),
        )
        note(f"WATCHED {events} events in {len(self.observers)} watches, {expired} expired")


async def _reporting(program):
    try:
        await program
    except Exception as error:  # noqa: BLE001
        found(f"An unexpected error reached a watcher: {error!r}")


class Observer:
    """Checks the events of one watch, and of those that continue from its cursor."""

    def __init__(self, watchers, keyspace, start, stop, *, initial, may_expire=False):
        self.keyspace, self.start, self.stop, self.initial, self.may_expire = keyspace, start, stop, initial, may_expire
        self.called_at, self.started_at, self.ready_at = scheduler.peek(), None, None
        self.expired, self.events = None, 0
        self.missing_since = None
        self.is_settled = False
        """Whether it has caught up since the cluster is ready."""
        self._watchers = watchers
        self._last = {}
        """By key: version and write of its last put or delete."""
        self._expired_keys = {}
        """The version of the expiry, if that is the last event of a key."""

    def __str__(self):
        return f"{self.keyspace} [{self.start}, {self.stop}) since {self.called_at - scheduler.START_S:.3f}"

    def covers(self, key):
        return self.start <= key and (self.stop is None or key < self.stop)

    def read(self):
        """Take the events that have arrived, unless a program does that."""

    def on_start(self):
        note(f"WATCHING {self}")
        self.started_at = scheduler.peek()
        self._watchers.observers.append(self)

    def on_expired(self, error):
        note(f"EXPIRED {self}: {error.message}")
        self.expired = error.message

    def on_event(self, event):
        note(f"EVENT {event.kind} {event.key} {event.version:#x}")
        self.events += 1
        if event.kind == "ready":
            problem = self._on_ready()
        elif not self.covers(event.key):
            problem = "an event outside of the range"
        elif event.version <= max(self._last.get(event.key, (0,))[0], self._expired_keys.get(event.key, 0)):
            problem = "a duplicate, or the versions of a key go back"
        else:
            problem = self._on_expiry(event) if event.kind == "expire" else self._on_write(event)
        if problem and not self._watchers.story.cluster.history.is_void:
            found(f"A watcher got {problem}: {self}: {event.kind} {event.key} {event.version:#x}")

    def on_caught_up(self, stamp):
        """Check a watch that says it is caught up. `stamp`: the value that was acknowledged before, if any."""
        note(f"CAUGHT UP {self}")
        watchers = self._watchers
        if self.initial and not self.ready_at:
            found(f"A caught-up watch lacks initial rows: {self}")
        for key in filter(self.covers, STAMPED_KEYS) if stamp is not None else ():
            own = [(at, write) for (each, at), writes in watchers.writes.items() if each == key for write in writes]
            if not any(write.value == stamp and at <= self._last.get(key, (0,))[0] for at, write in own):
                finding = f"A caught-up watch lacks an acknowledged write: {self}: {key} = {stamp}"
                since = min((write.at for _, write in own if write.value == stamp), default=self.called_at)
                watchers.story.cluster.history.suspect(finding, since=since, keys=[key], keyspace=self.keyspace)

    def _on_ready(self):
        if not self.initial or self.ready_at:
            return "`ready` once too often"
        self.ready_at = scheduler.peek()
        for key in filter(self.covers, REGISTERS + COUNTERS):
            if key not in self._last:
                self._watchers.story.clients._saw(self.keyspace, key, None, self.called_at)
        return None

    def _on_expiry(self, event):
        was_reported, (_, write) = event.key in self._expired_keys, self._last.get(event.key, (0, None))
        self._expired_keys[event.key] = event.version
        if was_reported or (write is not None and not 0 < write.expiry_ms <= self._watchers.clock_ms_of(write)):
            return "an expiry of a key that did not expire"
        return None

    def _on_write(self, event):
        key, writes = event.key, self._watchers.writes
        matches = [each for each in writes.get((key, event.version), ()) if each.value == event.value]
        if not matches or (event.kind == "delete") != (event.value is None):
            return "an event for a write that no node has made"
        (version, last), is_first = self._last.get(key, (0, None)), key not in self._last
        write = next((each for each in matches if each.previous == version), matches[-1])
        self._last[key] = event.version, write
        self._expired_keys.pop(key, None)
        if not is_first:
            is_dropped = not write.previous and (last.value is None or last.expiry_ms)
            return None if write.previous == version or is_dropped else "a gap"
        if self.initial and not self.ready_at:
            if key in REGISTERS + COUNTERS:
                self._watchers.story.clients._saw(self.keyspace, key, event.value, self.called_at)
            return None
        before = writes.get((key, write.previous), ())
        if before and all(each.at > (self.ready_at or self.started_at) for each in before) and not self.initial:
            return "a gap before its first event"
        if self.initial and before and all(each.value is not None and not each.expiry_ms for each in before):
            return "a change of a key that was never listed"
        return None

    def lacks(self, rows):
        """Return how its state differs from these versions of all keys, if it does."""
        if self.initial and not self.ready_at:
            return "`ready`"
        state = {key: version for key, (version, write) in self._last.items() if write.value is not None}
        for key in filter(self.covers, sorted(rows.keys() | state.keys())):
            writes = self._watchers.writes.get((key, rows.get(key)), ())
            is_owed = (
                self.initial or key in self._last or (writes and all(each.at > self.started_at for each in writes))
            )
            if is_owed and rows.get(key) != (None if key in self._expired_keys else state.get(key)):
                return f"{key} has version {rows.get(key, 0):#x}, not {state.get(key, 0):#x}"
        return None


class Watched(Observer):
    """A blocking watch that a scenario reads step by step. Only `may_expire` excuses its expiry."""

    def __init__(self, story, start=b"", stop=None, *, initial=False, keep=WEEK_S, may_expire=False, routers=ROUTERS):
        super().__init__(story.watchers, "default", start, stop, initial=initial, may_expire=may_expire)
        self.seen, self.is_settled = [], True
        self._db = Client(routers, timeout=10)
        self.watch = self._db.watch(start=start, stop=stop, initial=initial, keep=keep)
        self.on_start()

    def read(self, seconds=0.3, limit=None):
        """Take events until there was none for this long, or `limit` of them. Returns their kinds and keys."""
        first = len(self.seen)
        try:
            if self.watch._closed:
                self.watch = self._db.watch(start=self.start, stop=self.stop, cursor=self.watch.cursor)
            while len(self.seen) - first != limit and (events := self.watch.poll(seconds, limit=limit and 1)):
                for event in events:
                    self.on_event(event)
                    self.seen.append(event)
        except errors.CursorExpired as error:
            self.on_expired(error)
        return [(event.kind, event.key) for event in self.seen[first:]]

    def catch_up(self, stamp=None, seconds=5):
        """Take events until it is caught up, and check that. Returns False if the time is over first."""
        end = scheduler.peek() + seconds
        self.watch.catch_up()
        while not self.watch.is_caught_up and scheduler.peek() < end:
            for event in self.watch.poll(0.1):
                self.on_event(event)
        if self.watch.is_caught_up:
            self.on_caught_up(stamp)
        return self.watch.is_caught_up

    def suspend(self, routers=None):
        """Keep only the cursor. The next `read` continues from it, through these routers."""
        self.watch.close()
        self._db = Client(routers, timeout=10) if routers else self._db
