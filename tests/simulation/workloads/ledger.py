"""`Ledger`: a caller that has a range of keys to itself, makes every kind of call on it, and knows each result.

Its timeout outlasts most faults, so nearly all its writes are retried until they have an outcome.
"""

import asyncio
import math
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import replace
from itertools import count

from shardkv import WriteBatch, errors
from tests.simulation.workloads.queue_rounds import _all_of
from tests.simulation.workloads.rows import Mismatch, Rows, require
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import note, rng

TIMEOUT_S = 15
TTLS_S = [None] * 7 + [0.02, 0.3, 1.5, 3600]
PADDINGS = [0] * 12 + [30, 30, 30, 300, 300, 3000]
LARGE_BYTES = 70_000
"""More than a memtable keeps in one cell."""
_serial = count()


class Keys:
    """The keys of a ledger, and random arguments for its calls. Every seventh key is a counter."""

    def __init__(self, prefix, size, *, has_ttls):
        endings = [b"", b"", b"", b"", b"\0", b"\xff", b"-with-a-much-longer-ending"]
        self.prefix = prefix
        self.all = sorted({prefix + b"%d" % rng.randrange(size * 2) + rng.choice(endings) for _ in range(size)})
        self.counters = {*self.all[3::7]}
        self.rows = Rows()
        self.has_ttls, self._recent = has_ttls, []

    def some(self, number):
        """Return up to this many different keys: neighbors, or any. Recent ones are more likely."""
        if number > 5 and rng.random() < 0.5:
            keys = self.all[(first := rng.randrange(len(self.all))) : first + number]
        else:
            keys = [
                rng.choice(self._recent if self._recent and rng.random() < 0.5 else self.all) for _ in range(number)
            ]
        self._recent = [*self._recent[-6:], *keys[:2]]
        return list(dict.fromkeys(keys))

    def several(self):
        return self.some(rng.choice([2, 3, 8, 40]))

    def value(self, key):
        if key in self.counters:
            return b"%d" % (1000 + next(_serial))
        if rng.random() < 0.02:
            return b""
        return b"v%011d" % next(_serial) + rng.randbytes(LARGE_BYTES if rng.random() < 0.002 else rng.choice(PADDINGS))

    def ttl(self):
        return rng.choice(TTLS_S) if self.has_ttls else None

    def range(self, width=math.inf):
        """Return the arguments of a call on a range, and its keys."""
        if rng.random() < 0.3:
            prefix = rng.choice(self.all)[: len(self.prefix) + rng.choice([0, 1, 2, 9] if width > 99 else [2, 9])]
            return {"prefix": prefix}, [key for key in self.all if key.startswith(prefix)]
        first = rng.randrange(len(self.all))
        last = min(first + int(min(width, rng.choice([1, 5, 30, 1000]))), len(self.all) - 1)
        start, stop = self.all[first], self.all[last] + rng.choice([b"", b"", b"\0"])
        return {"start": start, "stop": stop}, [key for key in self.all if start <= key < stop]


PARTITIONS_MAX = 32
"""Reading more of them, one after the other, would look like a call that hangs."""


class Reader:
    """Checks the reads of a client, a transaction or a snapshot. `span`: returns that of a call, given its start."""

    def __init__(self, db, keys, rows, span, *, has_versions=True):
        self._db, self._keys, self._rows, self._span, self._has_versions = db, keys, rows, span, has_versions
        self._divided = None

    async def read(self):
        await rng.choice([self.get, self.get, self.get_many, self.scan, self.scan, self.scan_many, self.count])()

    async def get(self, key=None):
        key, started_at = key or self._keys.some(1)[0], scheduler.peek()
        match rng.choice(["value", "value", "exists", "ttl", "version" if self._has_versions else "value"]):
            case "value":
                seen = {"value": await self._db.get(key)}
            case "exists":
                seen = {"exists": await self._db.exists(key)}
            case "ttl":
                seen = {"ttl": await self._db.ttl(key)}
            case _:
                seen = _with_version(await self._db.get(key, with_version=True))
        self._rows.saw(key, self._span(started_at), **seen)

    async def get_many(self, keys=None, *, with_version=False):
        keys, started_at = keys or self._keys.several(), scheduler.peek()
        with_version = with_version or (self._has_versions and rng.random() < 0.3)
        found = await self._db.get_many(keys, with_version=with_version)
        require([*found] == keys, f"get_many of {keys} returns {[*found]}.")
        for key, each in found.items():
            self._rows.saw(key, self._span(started_at), **(_with_version(each) if with_version else {"value": each}))

    async def count(self):
        (bounds, keys), started_at = self._keys.range(), scheduler.peek()
        number = await self._db.count(**bounds)
        self._rows.saw_count(keys, self._span(started_at), number)

    async def scan(self, *, everything=False, in_pieces=False):
        """`in_pieces`: continue from the cursor after every few rows."""
        bounds, keys = ({"prefix": self._keys.prefix}, self._keys.all) if everything else self._keys.range()
        limit, reverse = None if everything else rng.choice([None, None, 1, 3, 20]), rng.random() < 0.4
        shape = rng.choice(["", "", "keys_only", "with_ttl", "with_version" if self._has_versions else ""])
        bounds, flags, started_at = bounds | {"reverse": reverse}, {shape: True} if shape else {}, scheduler.peek()
        if in_pieces:
            found, limit = await self._in_pieces(bounds, flags, 1 + len(keys) // 4), None
        elif keys and not shape and bounds.get("stop") == keys[-1] + b"\0":
            scan = self._db.get_range(bounds["start"], keys[-1], limit=limit, reverse=reverse)
            found = [row async for row in scan]
        else:
            found = [row async for row in self._db.scan(limit=limit, **bounds, **flags)]
        self._saw_rows(bounds, keys, found, started_at, limit=limit, reverse=reverse, shape=shape)

    async def scan_many(self):
        keys_in, taken = {}, set()
        for bounds, keys in (self._keys.range(rng.choice([3, 1000])) for _ in range(rng.choice([2, 4, 8]))):
            # The ranges are read in any order. If two had a key that expires, it could seem to return.
            if not self._keys.has_ttls or taken.isdisjoint(keys):
                keys_in[bounds.get("prefix") or (bounds["start"], bounds["stop"])] = keys
                taken.update(keys)
        limits = [rng.choice([None, 1, 1, 3, 20]) for _ in keys_in]
        reverse, shape, started_at = rng.random() < 0.5, rng.choice(["", "keys_only"]), scheduler.peek()
        found = await self._db.scan_many(keys_in, limit=limits, reverse=reverse, keys_only=bool(shape))
        for (given, keys), limit in zip(keys_in.items(), limits, strict=True):
            self._saw_rows(given, keys, found[given], started_at, limit=limit, reverse=reverse, shape=shape)

    def _saw_rows(self, bounds, keys, found, started_at, *, limit, reverse, shape):
        found = [(key,) for key in found] if shape == "keys_only" else found
        keys, found_keys = keys[:: -1 if reverse else 1], [row[0] for row in found]
        by_key, span = dict(zip(found_keys, found, strict=True)), self._span(started_at)
        is_in_order = found_keys == [key for key in keys if key in by_key] and len(found) <= (limit or len(keys))
        require(is_in_order, f"A scan with {bounds} {shape} and the limit {limit} returns {found_keys}.")
        for key in keys[: keys.index(found_keys[-1]) + 1] if len(found) == limit else keys:
            seen = dict(zip(("value", shape.removeprefix("with_")), by_key.get(key, ())[1:], strict=False))
            self._rows.saw(key, span, exists=key in by_key, **seen)

    async def scan_partitions(self, client):
        """Partitions are kept for later calls, so that shards change between their creation and their reads."""
        if self._divided is None or rng.random() < 0.3:
            bounds, keys = self._keys.range()
            self._divided = await self._db.partitions(**bounds, size=rng.choice([2000, 20_000, "1M"])), keys
        (partitions, keys), started_at = self._divided, scheduler.peek()
        if len(partitions) > PARTITIONS_MAX:
            return
        found = [row for each in partitions async for row in client.scan_partition(each, timeout=client._timeout_s)]
        values, span = dict(found), self._span(started_at)
        require(len(values) == len(found) and values.keys() <= {*keys}, f"Partitions have {[row[0] for row in found]}.")
        for key in keys:
            self._rows.saw(key, span, value=values.get(key))

    async def _in_pieces(self, bounds, shape, size):
        found, cursor = [], None
        for _ in range(10):
            scan, stop = self._db.scan(**bounds, **({"cursor": cursor} if cursor else {}), **shape), len(found) + size
            async for row in scan:
                found.append(row)
                if len(found) == stop:
                    break
            if len(found) < stop or (cursor := scan.cursor) is None:
                return found
        raise Mismatch(f"A scan with {bounds} does not end.")


def _with_version(found):
    return {"value": None} if found is None else {"value": found[0], "version": found[1]}


def since(started_at):
    return started_at, scheduler.peek()


class Owner:
    """A caller with keys of its own. After a wrong result, which a restore may excuse, it continues with new ones."""

    def __init__(self, story, letter, *, size, has_ttls):
        self._story, self._history = story, story.cluster.history
        # With a tag, all keys are in one shard, so a direct client sends its scans and counts to the node.
        has_tag = story.cluster.shape.partition == "hash" and rng.random() < 0.4
        prefix = b"%b{%d}/" if has_tag else b"%b%d/"
        self._new_keys = (Keys(prefix % (letter, number), size, has_ttls=has_ttls) for number in count())
        self._open()

    def _open(self):
        self.keys, self._opened_at = next(self._new_keys), scheduler.peek()
        self._written_until = {}
        """By key: when its last write has ended."""
        self._story.operations.droppable.append(self.keys.prefix + b"%d" % rng.randrange(1, 10))

    async def attempt(self, call, **options):
        async def checked():
            try:
                await self._with_numbers_checked(call)
            except Mismatch as error:
                note(f"MISMATCH {error}")
                finding, keys = f"A wrong result in {call.__name__}: {error}", error.keys or self.keys.all
                written_until = max(self._written_until.get(key, 0) for key in keys)
                self._history.suspect(finding, since=self._opened_at, keys=keys, written_until=written_until)
                self._open()

        await self._story.clients.attempt(checked(), what=call.__name__, **options)
        self._history.checked_calls += 1
        if len(self.keys.rows.unknown) > len(self.keys.all) / 2:
            self._open()

    async def _with_numbers_checked(self, call):
        """An increment that is refused has met another value than the model has."""
        try:
            await call()
        except errors.InvalidNumber as error:
            raise Mismatch(str(error), [key for key in self.keys.all if repr(key) in error.message]) from error

    @contextmanager
    def _writing(self, keys, *, is_atomic=True):
        """Give the start of a write. If it is atomic, a refusal must have changed nothing."""
        try:
            yield scheduler.peek()
        except errors.ShardKVError as error:
            if not is_atomic or isinstance(error, errors.OutcomeUnknown):
                self.keys.rows.unknown.update(keys)
            raise
        finally:
            self._written_until.update(dict.fromkeys(keys, scheduler.peek()))


class Ledger(Owner):
    def __init__(self, story, letter, program, **options):
        self._program, self._db = program, program.db
        self._partition_reader = None
        self._snapshot = None
        """The reader of an open snapshot, when it was opened, and what closes it."""
        super().__init__(story, letter, **options)

    def _single_calls(self):
        return [self._put, self._put, self._put_if, self._delete, self._pop, self._incr, self._expire]

    def _calls(self):
        calls = [
            *self._single_calls(),
            self._scan_partitions,
            self._put_many,
            self._put_many,
            self._delete_many,
            self._batch,
            self._batch,
            self._at_once,
        ]
        calls += [
            self._delete_range,
            self._transact,
            self._transact,
            self._rewrite_a_counter,
            self._batch_if,
            self._scan_everything,
            self._scan_in_pieces,
            self._put_twice,
            self._keep_ttl,
            self._incr_in_vain,
            self._read_partially,
            *[self._pile_up] * 2,
            *[self._read] * 8,
        ]
        return [*calls, *rng.sample(calls, 3) * 3]  # each ledger has its favorites

    async def run(self, pause_s, is_over):
        calls, single = self._calls(), self._single_calls()
        await self.attempt(self._fill)
        while not is_over():
            if rng.random() < (0.25 if self._snapshot else 0.03):
                await self.attempt(self._use_snapshot, since=self._snapshot and self._snapshot[1])
            else:
                call = rng.choice(calls)
                await self.attempt(call, is_alone=call in single)
            if rng.random() < 0.5:
                await asyncio.sleep(rng.expovariate(0.5 / pause_s))
        await self._close_snapshot()

    async def read_everything(self):
        await self._scan_everything()
        await self._reader().get_many(self.keys.all)

    async def _scan_partitions(self):
        if self._partition_reader is None or self._partition_reader._rows is not self.keys.rows:
            self._partition_reader = self._reader()
        await self._partition_reader.scan_partitions(self._db)

    def _reader(self):
        return Reader(self._db, self.keys, self.keys.rows, since)

    async def _read(self):
        await self._reader().read()

    async def _scan_everything(self):
        await self._reader().scan(everything=True)

    async def _scan_in_pieces(self):
        await self._reader().scan(in_pieces=True)

    # Single keys

    def _key(self, key):
        return key or self.keys.some(1)[0]

    async def _put(self, key=None):
        key, ttl = self._key(key), self.keys.ttl()
        value = self.keys.value(key)
        with self._writing([key]) as started_at:
            version = await self._db.put(key, value, ttl=ttl)
        self.keys.rows.put(key, value, since(started_at), ttl=ttl, version=version)

    async def _put_twice(self):
        """The next write of a key rules out one whose outcome is unknown."""
        with self._writing([key := self._key(None)], is_atomic=False):
            with suppress(errors.OutcomeUnknown, errors.DeadlineExceeded, errors.UnavailableError):
                await self._db.put(key, self.keys.value(key), timeout=rng.choice([0.002, 0.005, 0.2]))
            await self._put(key)

    async def _keep_ttl(self):
        key, rows = self._key(None), self.keys.rows
        value, row = self.keys.value(key), rows.rows.get(key)
        if row is not None and row.expiry[0] < scheduler.peek() + 1000:  # it might expire during the call
            return
        with self._writing([key]) as started_at:
            version = await self._db.put(key, value, keep_ttl=True)
        with self._writing([key], is_atomic=False):
            ttl = await self._db.ttl(key)
        row = row and replace(row, expiry=(row.expiry[0], row.expiry[1] + scheduler.peek() - started_at))
        rows.put(key, value, since(started_at), ttl_of=row, version=version)
        rows.saw(key, since(started_at), ttl=ttl)

    async def _incr_in_vain(self):
        """A value that is no number, and a sum that is too large, are refused and stay as they are."""
        key, ttl = self._key(None), rng.choice([None, 3600]) if self.keys.has_ttls else None
        value = self.keys.value(key) or b"x"
        with self._writing([key]) as started_at:
            version = await self._db.put(key, value, ttl=ttl)
        self.keys.rows.put(key, value, since(started_at), ttl=ttl, version=version)
        with self._writing([key]), suppress(errors.InvalidNumber):
            total = await self._db.incr(key, 2**63 - int(value) if key in self.keys.counters else 1, ttl=1)
            require(key in self.keys.rows.unknown, f"An increment of {key} from {value[:20]} returns {total}.")
        await self._reader().get(key)

    async def _read_partially(self):
        """What a partial read returns is right. If it names no shard as missing, it is also complete."""
        (bounds, keys), rows, started_at = self.keys.range(width=50), self.keys.rows, scheduler.peek()
        if rng.random() < 0.5:
            result = await self._db.count(**bounds, on_shard_error="partial")
            low, high = rows.count_bounds(keys, since(started_at))
            require(low * (not result.missing) <= result <= high, f"{result!r} keys are counted, not {low} to {high}.")
        else:
            result = await self._db.get_many(keys, on_shard_error="partial")
            require(result.missing or [*result] == keys, f"A partial get of {keys} silently returns {[*result]}.")
            for key, value in result.items():
                rows.saw(key, since(started_at), value=value)
        is_steady = self._story.cluster.progress.is_steady(started_at)
        require(not (result.missing and is_steady), f"A steady cluster misses shards: {result.missing}")

    async def _put_as_batch(self, key):
        """A write of several rows keeps a frame of its own, whereas those of one row are joined."""
        batch, ttl = WriteBatch(), self.keys.ttl()
        batch.delete(key)
        batch.put(key, value := self.keys.value(key), ttl=ttl)
        with self._writing([key]) as started_at:
            version = await self._db.write(batch)
        self.keys.rows.put(key, value, since(started_at), ttl=ttl, version=version)

    async def _condition(self, key):
        """Return a version for a condition, and a call that checks whether it has held during a span."""
        rows, started_at = self.keys.rows, scheduler.peek()
        found = await self._db.get(key, with_version=True)
        rows.saw(key, since(started_at), **_with_version(found))
        current = found[1] if found else 0
        expected = rng.choice([current, current, 0, max(1, current - 1), current + 1])

        def check(span, *, has_held):
            if key not in rows.unknown:
                require(not has_held or expected in (0, current), f"{key} has accepted the version {expected:#x}.")
                if expected in (0, current):
                    rows.saw(key, span, exists=has_held == bool(expected))

        return expected, check

    async def _put_if(self, key=None):
        key, ttl, rows = self._key(key), self.keys.ttl(), self.keys.rows
        (expected, check), value = await self._condition(key), self.keys.value(key)
        deletes = expected and rng.random() < 0.3
        with self._writing([key]) as started_at:
            try:
                if deletes:
                    await self._db.delete(key, if_version=expected)
                else:
                    condition = {"if_version": expected} if expected or rng.random() < 0.5 else {"if_absent": True}
                    version = await self._db.put(key, value, ttl=ttl, **condition)
            except errors.ConditionFailed as error:
                check(since(started_at), has_held=False)
                if found := error.detail.get("found"):
                    rows.saw(key, since(started_at), exists=True, version=found)
                return
        check(since(started_at), has_held=True)
        rows.delete(key) if deletes else rows.put(key, value, since(started_at), ttl=ttl, version=version)

    async def _delete(self, key=None):
        with self._writing([key := self._key(key)]) as started_at:
            existed = await self._db.delete(key)
        self.keys.rows.saw(key, since(started_at), exists=existed)
        self.keys.rows.delete(key)

    async def _pop(self, key=None):
        with self._writing([key := self._key(key)]) as started_at:
            await _pop(self._db, self.keys.rows, key, started_at)

    async def _incr(self, key=None):
        key = key or rng.choice(sorted(self.keys.counters)[:4])
        with self._writing([key]) as started_at:
            if rng.random() < 0.25:
                await _incr_existing(self._db, self.keys.rows, key, started_at)
            else:
                await _incr(self._db, self.keys, self.keys.rows, key, started_at, is_buffered=False)

    async def _expire(self, key=None):
        with self._writing([key := self._key(key)]) as started_at:
            await _expire(self._db, self.keys, self.keys.rows, key, started_at, is_buffered=False)

    async def _at_once(self):
        """Call on different keys at the same time, so that the calls share frames and groups."""
        calls, futures = [self._put] * 3 + [self._reader().get] * 2 + [self._put_if, self._delete, self._pop], []
        calls = rng.choice(
            [calls, calls[:1], [*calls, self._expire], [self._put_as_batch], [self._put_as_batch, self._put]]
        )
        for key in (keys := self.keys.some(rng.choice([3, 10]))):
            call = self._incr if key in self.keys.counters and len(calls) > 1 else rng.choice(calls)
            futures.append(self._program.start(call(key)))
        for result in await asyncio.gather(*futures, return_exceptions=True):
            if result is not None:
                raise result
        await self._reader().get_many(keys, with_version=True)

    async def _pile_up(self):
        """Write each key of a batch a second time at once, so that both share a group. Either may come first."""

        async def later(pauses, call, argument):
            await asyncio.sleep(pauses * self._story.cluster.shape.latency_s / 2)
            return await call(argument)

        rows = self.keys.rows
        keys = [key for key in self.keys.some(12) if key not in rows.unknown]
        others = [key for key in self.keys.all if key not in keys][:6]  # their group holds up the next writes
        old, new = ({key: b"%d" % (1000 + 10 * next(_serial)) for key in keys} for _ in range(2))
        names = {key: rng.choice(["incr", "pop", "persist"]) for key in keys}
        with self._writing(keys, is_atomic=False):
            await self._db.put_many(old)
            calls = [self._put_many(others), later(1, self._db.put_many, new)]
            calls += [later(rng.uniform(1, 2), getattr(self._db, name), key) for key, name in names.items()]
            results = (await _all_of([self._program.start(call) for call in calls]))[2:]
            found = await self._db.get_many(keys)
        for (key, name), result in zip(names.items(), results, strict=True):
            before, after = old[key], new[key]
            outcomes = {
                "incr": [(int(before) + 1, after), (int(after) + 1, b"%d" % (int(after) + 1))],
                "pop": [(before, after), (after, None)],
                "persist": [(True, after)],
            }
            outcome = result, found[key]
            require(outcome in outcomes[name], f"{name} of {key} beside a put of {after} over {before}: {outcome}")
            rows.delete(key) if found[key] is None else rows.put(key, found[key], None)

    # Many keys

    async def _fill(self):
        await self._put_many(rng.sample(self.keys.all, len(self.keys.all) * 2 // 3))

    async def _put_many(self, keys=None):
        keys = keys or self.keys.several()
        has_own_ttls = rng.random() < 0.5
        keys += rng.sample(keys, 1) if has_own_ttls else []  # the last value of a key wins
        values = [self.keys.value(key) for key in keys]
        ttls = [self.keys.ttl() for _ in keys] if has_own_ttls else [self.keys.ttl()] * len(keys)
        with self._writing(keys, is_atomic=False) as started_at:
            if has_own_ttls:
                await self._db.batch_put(keys, values, ttl=ttls)
            else:
                await self._db.put_many(dict(zip(keys, values, strict=True)), ttl=ttls[0])
        for key, value, ttl in zip(keys, values, ttls, strict=True):
            self.keys.rows.put(key, value, since(started_at), ttl=ttl)

    async def _delete_many(self, keys=None):
        with self._writing(keys := keys or self.keys.several(), is_atomic=False) as started_at:
            number = await self._db.delete_many(keys)
        self.keys.rows.saw_count(keys, since(started_at), number)
        self.keys.rows.delete(*keys)

    async def _batch(self):
        batch, after, is_atomic = WriteBatch(), {}, rng.random() < 0.75
        keys = self.keys.several()
        for key in keys + rng.choices(keys, k=2):
            after[key] = value, ttl = (self.keys.value(key) if rng.random() < 0.7 else None), self.keys.ttl()
            batch.delete(key) if value is None else batch.put(key, value, ttl=ttl)
        conditions, check = None, lambda span, has_held: None
        if is_atomic and rng.random() < 0.5:
            expected, check = await self._condition(guard := self._key(None))
            conditions = {guard: expected}
        with self._writing(keys, is_atomic=is_atomic) as started_at:
            try:
                await self._db.write(batch, if_versions=conditions, **({} if is_atomic else {"atomic": False}))
            except errors.ConditionFailed:
                check(since(started_at), has_held=False)
                return
        check(since(started_at), has_held=True)
        for key, (value, ttl) in after.items():
            self.keys.rows.delete(key) if value is None else self.keys.rows.put(key, value, None, ttl=ttl)
        await self._start_ttls(keys, started_at, is_applied=not is_atomic)

    async def _batch_if(self):
        """With `atomic=False`, a batch with a condition is refused unless all its keys are in one shard."""
        cluster, rows, batch = self._story.cluster, self.keys.rows, WriteBatch()
        if not cluster.progress.is_steady(scheduler.peek()):
            await self._batch()
            return
        values = {key: self.keys.value(key) for key in self.keys.some(rng.choice([2, 3, 5]))}
        for key, value in values.items():
            batch.put(key, value)
        expected, check = await self._condition(guard := rng.choice([*values, self._key(None)]))
        with self._writing(values, is_atomic=False) as started_at:
            try:
                await self._db.write(batch, if_versions={guard: expected}, atomic=False)
                has_held = True
            except errors.ConditionFailed:
                has_held = False
            except errors.InvalidArgument:
                await self._reader().get_many([*values])
                return
        if cluster.progress.is_steady(started_at):
            shards = {*cluster.topology.keyspace("default").positions([*values, guard])}
            require(len(shards) == 1, f"A batch of {[*values]} with a condition on {guard} spans shards.")
        check(since(started_at), has_held=has_held)
        for key, value in values.items() if has_held else ():
            rows.put(key, value, None)

    async def _start_ttls(self, keys, started_at, *, is_applied=False):
        """A commit may be applied after it has returned, but before the next read of its keys."""
        rows = self.keys.rows
        keys = [key for key in keys if key in rows.rows and rows.rows[key].buffered_ttl]
        if keys and not is_applied:
            with self._writing(keys, is_atomic=False):
                await self._db.get_many(keys)
        rows.start_ttls(since(started_at))

    async def _delete_range(self):
        (bounds, keys), limit, rows = self.keys.range(width=50), rng.choice([None, None, 2]), self.keys.rows
        with self._writing(keys, is_atomic=False) as started_at:
            number = await self._db.delete_range(**bounds, limit=limit)
            left = [key async for key in self._db.scan(**bounds, keys_only=True)] if number == limit else []
        gone = [key for key in keys if key not in left]
        low, high = rows.count_bounds(gone, since(started_at))
        is_exact = limit or self._story.cluster.progress.is_calm(started_at)  # a repeated step is not counted
        require(low * bool(is_exact) <= number <= high, f"{number} keys of {bounds} were deleted, not {low} to {high}.")
        require(number <= (limit or number), f"{number} keys of {bounds} were deleted with the limit {limit}.")
        rows.delete(*gone)

    # Transactions and snapshots

    async def _rewrite_a_counter(self):
        """The writes of one key are combined before the commit, mostly without a look at its value."""
        await self._transact(counter := rng.choice(sorted(self.keys.counters)[:4]))
        await self._reader().get_many([counter])
        await self._reader().get(counter)

    async def _transact(self, counter=None):
        """An attempt sees its own writes. If it fails, none of them is applied. `counter`: write only this key."""
        written, started_at, fails = set(), scheduler.peek(), rng.random() < 0.1

        async def function(tx):
            rows = self.keys.rows.copy()
            for _ in range(rng.choice([2, 3] if counter else [1, 3, 6])):
                await _transaction_step(tx, self.keys, rows, started_at, counter)
            written.update(rows.written)
            if fails:
                raise _Abandoned
            return rows, scheduler.peek()

        with suppress(_Abandoned):
            with self._writing(written):
                self.keys.rows, committed_from = await self._db.transact(function)
            await self._start_ttls(sorted(written), committed_from)

    async def _use_snapshot(self):
        """Open a snapshot, or read from it. It stays open during other calls."""
        try:
            if self._snapshot is None:
                stack, started_at = AsyncExitStack(), scheduler.peek()
                opening = self._db.snapshot(prefix=self.keys.prefix, keep=20, spare=rng.random() < 0.5)
                snapshot = await stack.enter_async_context(opening)
                span = since(started_at)
                self._snapshot = Reader(snapshot, self.keys, self.keys.rows.copy(), lambda _: span), started_at, stack
            elif self._opened_at < self._snapshot[1] > scheduler.peek() - 4 and rng.random() < 0.93:
                reader = self._snapshot[0]
                await (reader.scan_partitions(self._db) if rng.random() < 0.2 else reader.read())
            else:
                await self._close_snapshot()
        except errors.ShardKVError, Mismatch:
            await self._close_snapshot()
            raise

    async def _close_snapshot(self):
        snapshot, self._snapshot = self._snapshot, None
        if snapshot:
            await snapshot[2].aclose()


class _Abandoned(Exception):
    """The failure of a transaction's function."""


async def _transaction_step(tx, keys, rows, started_at, counter):
    reader = Reader(tx, keys, rows, lambda _: since(started_at), has_versions=not rows.written)
    key, ttl = counter or keys.some(1)[0], keys.ttl()
    steps = ["put", "put", "delete", "incr", "add", "expire"]
    steps += ["put", "add", "add"] if counter else ["read", "read", "read", "pop", "range"]
    counter = counter or rng.choice(sorted(keys.counters)[:4])
    match rng.choice(steps):
        case "read":
            await reader.read()
        case "put":
            tx.put(key, value := keys.value(key), ttl=ttl)
            rows.put(key, value, None, ttl=ttl)
        case "delete":
            tx.delete(key)
            rows.delete(key)
        case "pop":
            await _pop(tx, rows, key, started_at)
        case "incr":
            await _incr(tx, keys, rows, counter, started_at, is_buffered=True)
        case "add":
            key = counter
            row = rows.rows.get(key)
            if key not in rows.unknown and (row is None or row.expiry[0] > started_at + 1000):
                tx.add(key, 2)
                rows.put(key, b"%d" % (int(row.value if row else 0) + 2), None, ttl_of=row)
        case "expire":
            await _expire(tx, keys, rows, key, started_at, is_buffered=True)
        case "range":
            bounds, deleted = keys.range(width=10)
            number = await tx.delete_range(**bounds)
            rows.saw_count(deleted, since(started_at), number)
            rows.delete(*deleted)


async def _pop(db, rows, key, started_at):
    value = await db.pop(key)
    rows.saw(key, since(started_at), value=value)
    rows.delete(key)


async def _incr(db, keys, rows, key, started_at, *, is_buffered):
    by, ttl = rng.choice([1, 7]), {rng.choice(["ttl", "ttl_if_new"]): keys.ttl()}
    total = await db.incr(key, by, **ttl)
    rows.add(key, by, total, since(started_at), is_buffered=is_buffered, **ttl)


async def _incr_existing(db, rows, key, started_at):
    try:
        total = await db._incr_existing(key, 7)
    except errors.ConditionFailed:
        rows.saw(key, since(started_at), exists=False)
    else:
        require(total != 7, f"An increment has created {key}, which had to exist.")
        rows.add(key, 7, total, since(started_at))


async def _expire(db, keys, rows, key, started_at, *, is_buffered):
    ttl = keys.ttl() or keys.ttl()
    exists = await (db.expire(key, ttl) if ttl else db.persist(key))
    if row := rows.saw(key, since(started_at), exists=exists):
        rows.put(key, row.value, None if is_buffered else since(started_at), ttl=ttl)
