"""`NarrowUser`: a user whose grants change all the time. Each call is denied exactly if the grants lack it."""

from contextlib import ExitStack
from itertools import count

from shardkv import Admin, AuthError, Client, WriteBatch
from tests.simulation.workloads.ledger import TIMEOUT_S
from tests.simulation.workloads.programs import drive
from tests.simulation.workloads.rows import Mismatch, require
from tests.simulation.workloads.solo import OperatingSolo, equal
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, SPARE
from tests.simulation.world.redis_connection import RedisConnection, checked
from tests.simulation.world.scheduler import rng

NAME = "narrow"
KEYSPACE = "2"
"""A database of Redis."""
KEYS = [b"a", b"a1", b"ab1", b"ab2", b"b", b"b1", b"c1", b"d"]
PREFIXES = [b"a", b"ab", b"b", b"c"]
BOUNDS = [b"", b"a", b"ab", b"ac", b"b", b"b1", b"c", b"c0", b"d"]
QUEUE_PREFIX, TOPIC_PREFIX = b"queue:{jobs}:", b"topic:{news}:"
GRANTS = [(right, KEYSPACE, prefix) for right in ("read", "write") for prefix in [*PREFIXES * 2, QUEUE_PREFIX]]
GRANTS += [("write", "default", b"a"), ("read", "default", TOPIC_PREFIX), ("write", "default", TOPIC_PREFIX)]
GRANTS += [("read", KEYSPACE, b""), ("monitor", None, b""), ("backup", None, b""), ("admin", None, b"")]


def _after(prefix):
    return prefix[:-1] + bytes([prefix[-1] + 1])


class NarrowUser(OperatingSolo):
    keyspace = KEYSPACE
    calls_max = 170

    def __init__(self, story):
        super().__init__(story)
        self._tokens = [story.admin.add_user(NAME)]
        """The valid ones, the newest last."""
        self._grants, self._numbers = set(), count()
        self._changed_at = scheduler.peek()
        self._rows = {}
        self._earlier_writable = []
        """The writable prefixes before each change since the login. The routes of the client may have any of them."""
        self._user = self._redis = None

    def calls(self):
        native = [self._read, self._write, self._write, self._read_a_range, self._read_a_range, self._delete_a_range]
        native += [self._transact, self._transact, self._lock, self._use_a_queue, self._operate]
        return [*native, *[self._send_to_redis] * 4, *[self._change_grants] * 3, self._rotate]

    # The model

    def _prefixes(self, right, keyspace):
        if ("admin", None, b"") in self._grants:
            return [b""]
        return [prefix for granted, name, prefix in self._grants if name == keyspace and granted in (right, "write")]

    def _may(self, right, *keys, keyspace=KEYSPACE):
        return all(key.startswith(tuple(self._prefixes(right, keyspace))) for key in keys)

    def _may_range(self, right, start, stop):
        """Whether a key is allowed changes only at the bounds of a prefix."""
        edges = [start, *PREFIXES, *map(_after, PREFIXES)]
        return self._may(right, *(edge for edge in edges if start <= edge < stop))

    def _has(self, right):
        return not self._grants.isdisjoint([(right, None, b""), ("admin", None, b"")])

    def _expect(self, text, call, *, is_allowed):
        """Return whether the call was allowed, and its result."""
        try:
            result, was_allowed = call(), True
        except AuthError as error:
            result, was_allowed = error, False
        # A process that was cut off or restarted may follow earlier grants for a moment.
        if was_allowed != is_allowed and self.cluster.progress.is_calm(self._changed_at):
            raise Mismatch(f"With the grants {sorted(self._grants, key=str)}, {text} gives {result!r}.")
        return was_allowed, result

    def _client(self):
        """Return a client of the user. Mostly it is one that was connected before the last change."""
        if self._user is None or rng.random() < 0.03:
            self._log_out()
            self._user = self._connect(self._tokens[-1])
            self._change_grants(4 * (not self._grants))
        return self._user

    def _connect(self, token):
        options = {"keyspace": KEYSPACE, "timeout": TIMEOUT_S, "direct": rng.random() < 0.6}
        return Client(ROUTERS, user=NAME, password=token, **options)

    def _log_out(self):
        for each in filter(None, [self._user, self._redis]):
            each.close()
        self._user = self._redis = None
        self._earlier_writable = []

    # The operator

    def _change_grants(self, number=1):
        for _ in range(number):
            broad = [each for each in self._grants if not each[2]]
            revokes = broad or len(self._grants) > rng.choice([3, 6])
            right, keyspace, prefix = grant = rng.choice(sorted(broad or self._grants, key=str) if revokes else GRANTS)
            self._changed_at = scheduler.peek()
            self._earlier_writable.append(tuple(self._prefixes("write", KEYSPACE)))
            (self.admin.revoke if revokes else self.admin.grant)(NAME, right, keyspace=keyspace, prefix=prefix or None)
            (self._grants.remove if revokes else self._grants.add)(grant)

    def _rotate(self):
        """The old token works until the rotation is finished, or the user is removed. So do its connections."""
        self._client()
        self._changed_at = scheduler.peek()
        self.admin.grant(NAME, "read", keyspace=KEYSPACE, prefix=b"a")
        self._grants.add(("read", KEYSPACE, b"a"))
        old_token = self._tokens[-1]
        self._tokens = [self.admin.rotate_user(NAME)]
        for is_valid in True, False:
            with self._connect(old_token) as late:
                for db in self._user, late:
                    self._expect("an old token", lambda db=db: db.get(b"a"), is_allowed=is_valid)
            if is_valid and rng.random() < 0.7:
                self.admin.finish_rotation(NAME)
            elif is_valid:
                self.admin.remove_user(NAME)
                self._tokens, self._grants = [self.admin.add_user(NAME)], set()
        self._log_out()

    # The user

    def _range(self):
        start, stop = sorted(rng.sample(BOUNDS, 2)) if rng.random() < 0.5 else (each := rng.choice(PREFIXES), None)
        return start, stop or _after(each)

    def _within(self, start, stop):
        return [(key, value) for key, value in sorted(self._rows.items()) if start <= key < stop]

    def _keys(self, right):
        """Return a few keys, which are often all allowed but one."""
        allowed = [key for key in KEYS if self._may(right, key)]
        keys = rng.sample(allowed, min(len(allowed), rng.choice([0, 1, 2]))) + rng.sample(KEYS, 1)
        return rng.sample(sorted({*keys}), len({*keys}))

    def _read(self):
        db, keys = self._client(), self._keys("read")
        was_allowed, found = self._expect(
            f"a get of {keys}", lambda: db.get_many(keys), is_allowed=self._may("read", *keys)
        )
        if was_allowed:
            equal(found, {key: self._rows.get(key) for key in keys}, "A get")

    def _write(self):
        db, keys, batch = self._client(), self._keys("write"), WriteBatch()
        batch.put_many(keys, [value := b"%d" % next(self._numbers)] * len(keys))
        guard = rng.choice(KEYS) if rng.random() < 0.3 else None
        conditions = guard and {guard: (self.db.get(guard, with_version=True) or (None, 0))[1]}
        options = {"atomic": bool(guard) or rng.random() < 0.3, "if_versions": conditions}
        if guard and self._may("read", guard) != self._may("write", guard):  # it depends on the shards of the keys
            return
        is_allowed = self._may("write", *keys, *filter(None, [guard]))
        was_allowed, result = self._expect(
            f"a write of {keys} if {guard}", lambda: db.write(batch, **options), is_allowed=is_allowed
        )
        if was_allowed:
            self._rows |= dict.fromkeys(keys, value)
        elif not options["atomic"] and result.detail.get("applied"):
            self._note_partial_write(keys, value, result.detail["applied"])
        self.check_everything()

    def _note_partial_write(self, keys, value, reported):
        """By routes from before a revocation, a batch goes to the nodes, and each judges only its part."""
        written = [key for key, found in self.db.get_many(keys).items() if found == value]
        equal(reported, len(written), "The number of applied operations")
        if self.cluster.progress.is_calm(self._changed_at):
            was_writable = any(all(key.startswith(each) for key in keys) for each in self._earlier_writable)
            require(was_writable, f"A write of {keys}, which was never allowed, has written {written}.")
            require(self._may("write", *written), f"One of {written} was written without the right.")
        self._rows |= dict.fromkeys(written, value)

    def _read_a_range(self):
        db, (start, stop) = self._client(), self._range()
        rows, way = self._within(start, stop), rng.choice(["scan", "scan", "count", "snapshot", "partitions", "watch"])

        def read():
            with ExitStack() as stack:
                if way == "watch":
                    watch = stack.enter_context(db.watch(start=start, stop=stop, initial=True, keep=10))
                    return sorted((event.key, event.value) for event in _until_ready(watch))
                if way == "partitions":
                    partitions = stack.enter_context(db.snapshot(start, stop)).partitions()
                    return sorted(row for each in partitions for row in db.scan_partition(each, timeout=db._timeout_s))
                source = stack.enter_context(db.snapshot(start, stop)) if way == "snapshot" else db
                if way == "count":
                    return source.count(start, stop)
                return sorted(source.scan(start, stop, reverse=rng.random() < 0.5))

        is_allowed = self._may_range("read", start, stop) or (way == "watch" and self._has("backup"))  # for `follow`
        was_allowed, found = self._expect(f"a {way} of {start, stop}", read, is_allowed=is_allowed)
        if was_allowed:
            equal(found, len(rows) if way == "count" else rows, f"A {way} of {start, stop}")

    def _delete_a_range(self):
        db, (start, stop) = self._client(), self._range()
        is_allowed = self._may_range("write", start, stop)
        if self._expect(
            f"a delete of {start, stop}", lambda: db.delete_range(start, stop, all=True), is_allowed=is_allowed
        )[0]:
            self._rows = {key: value for key, value in self._rows.items() if not start <= key < stop}
        self.check_everything()

    def _transact(self):
        def function(tx):
            tx.get_many(read)
            if scans:
                list(tx.scan(start, stop))
            tx.put_many(rows)

        db, read, (start, stop), scans = self._client(), self._keys("read")[:1], self._range(), rng.random() < 0.3
        rows = dict.fromkeys(self._keys("write"), b"%d" % next(self._numbers))
        is_allowed = self._may("read", *read) and self._may("write", *rows)
        is_allowed = is_allowed and (not scans or self._may_range("read", start, stop))
        if self._expect(f"a transaction on {read} and {rows}", lambda: db.transact(function), is_allowed=is_allowed)[0]:
            self._rows |= rows
        self.check_everything()

    def _lock(self):
        name = rng.choice(PREFIXES) + b"~lock-%d" % next(self._numbers)

        def hold():
            with db.lock(name, ttl=100, wait=1):
                pass

        db = self._client()
        self._expect(f"the lock {name}", hold, is_allowed=self._may("write", name))
        self.db.delete(name)

    def _use_a_queue(self):
        queue = self._client().queue("jobs")
        self._expect("a take", queue.take, is_allowed=self._may("write", QUEUE_PREFIX))
        self._expect("a count of jobs", queue.counts, is_allowed=self._may("read", QUEUE_PREFIX))

    def _operate(self):
        with Admin(ROUTERS, user=NAME, password=self._tokens[-1], timeout=TIMEOUT_S) as admin:
            for call in rng.sample([admin.status, admin.jobs, admin.settings], 1):
                self._expect(call.__name__, call, is_allowed=self._has("monitor"))
            for call in rng.sample([admin.users, admin.history, lambda: admin.set_size(KEYSPACE, 0)], 1):
                self._expect(call.__name__, call, is_allowed=self._has("admin"))
            if not self._has("backup"):
                self._expect("a backup", lambda: admin.create_backup(SPARE / "denied"), is_allowed=False)

    def _send_to_redis(self):
        keys, prefix, value = self._keys("write"), rng.choice(PREFIXES), b"%d" % next(self._numbers)
        may_write, pairs = self._may("write", *keys), [word for key in keys for word in (key, value)]
        commands, is_allowed, changes = rng.choice(
            [
                ([("MGET", *keys)], self._may("read", *keys), {}),
                ([("MSET", *pairs)], may_write, dict.fromkeys(keys, value)),
                ([("DEL", *keys)], may_write, dict.fromkeys(keys)),
                (
                    [("MULTI",), *(("SET", key, value) for key in keys), ("EXEC",)],
                    may_write,
                    dict.fromkeys(keys, value),
                ),
                ([("KEYS", prefix + b"*")], self._may_range("read", prefix, _after(prefix)), {}),
                ([("DBSIZE",)], self._may("read", b""), {}),
                ([("FLUSHDB",)], self._may("write", b""), dict.fromkeys(KEYS)),
                ([("PUBLISH", "news", "x")], self._may("write", TOPIC_PREFIX, keyspace="default"), {}),
                ([("SUBSCRIBE", "news")], self._may("read", TOPIC_PREFIX, keyspace="default"), {}),
            ]
        )
        if self._expect(str(commands), lambda: self._pipeline(commands), is_allowed=is_allowed)[0]:
            self._rows = {key: value for key, value in (self._rows | changes).items() if value is not None}
        self.check_everything()

    def _pipeline(self, commands):
        """Return the last reply. The asyncio connection runs in a task, for which this thread waits."""

        async def send():
            connection = RedisConnection()
            try:
                return await connection.pipeline([("AUTH", NAME, self._tokens[-1]), ("SELECT", KEYSPACE), *commands])
            finally:
                connection.close()

        async def wait():
            return await scheduler.current().create_task(send())

        replies = drive(wait())
        for reply in replies:
            if isinstance(reply, Exception) and reply.message.startswith(("NOPERM", "WRONGPASS")):
                raise AuthError(reply.message)
        return [*map(checked, replies)][-1]

    def check_everything(self):
        """A denied call has changed nothing but what it has reported."""
        found = {key: value for key, value in self.db.get_many(KEYS).items() if value is not None}
        require(found == self._rows, f"The keyspace of the user has {found}, not {self._rows}.")


def _until_ready(watch):
    for event in watch:
        if event.kind == "ready":
            return
        yield event
