"""`Audit`: a keyspace, the model of its rows, and the comparison of the two."""

from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import count

from shardkv import Admin, Client
from shardkv.backup.restoring.diff_restore import wait_usable
from shardkv_node.writes import write_queue
from tests.simulation.effects.callers import Callers
from tests.simulation.effects.calls import READS, WRITES
from tests.simulation.workloads.ledger import TIMEOUT_S, since
from tests.simulation.workloads.rows import Mismatch, Rows, require
from tests.simulation.workloads.solo import equal
from tests.simulation.world import network, scheduler
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import note, rng

STATES = ["expiring", "expired", "permanent", "expiring", "absent"]
"""Of a key before a write."""
BRIEF_TTL_S = 0.02
SHORT_TTL_S = 2
LONG_TTLS_S = [3000, 9000, 10**7]
"""They outlast a story. The last one needs more than 32 bits of milliseconds."""
ROOMY_BYTES = 1 << 30
SLOW_S = 0.12
REPORT_S_MAX = 30


class Audit:
    """A subclass has `run`, which raises Mismatch. `turn`: how many earlier seeds have had this audit."""

    keyspace = ""
    """A number, so that it is also a database of Redis."""

    def __init__(self, story, turn):
        self.story, self.cluster, self.turn = story, story.cluster, turn
        self.admin = Admin(ROUTERS, timeout=TIMEOUT_S)
        self.nodes = [node.name for node in self.admin.nodes() if node.wish == "active" and node.state == "serving"]
        self.rows = Rows()
        self.keys = []
        """All that were used."""
        self._numbers = count(1000)

    def create_keyspace(self, *, may_replicate=True, **limit):
        self.replicas = 3 if may_replicate and len(self.nodes) >= 3 else 1
        shape = rng.choice([{"shards": 2}, {"shards": 3}, {"partition": "range", "split_at": [b"m"]}])
        note(f"KEYSPACE {shape} {limit}, {self.replicas} replicas")
        self.admin.create_keyspace(self.keyspace, replicas=self.replicas, **shape, **limit)
        self.db = self.connect(self.keyspace)
        self.callers = Callers(self.keyspace)

    def connect(self, keyspace):
        db = Client(ROUTERS, keyspace=keyspace, timeout=TIMEOUT_S, direct=rng.random() < 0.5)
        wait_usable(db, TIMEOUT_S)
        return db

    def listed(self, keyspace=None):
        return next(each for each in self.admin.keyspaces() if each.name == (keyspace or self.keyspace))

    @contextmanager
    def slow_replica(self):
        """Delay a follower, but not for so long that it is dropped. Groups then stay in flight, in side lanes."""
        if self.replicas == 1:
            yield
            return
        shard = rng.choice(self.cluster.topology.keyspaces[self.keyspace].shards)
        slow = rng.choice([name for name in shard.holders if name != shard.node])
        note(f"SLOW {slow}")
        # With tiny limits, a stalled queue keeps a single write, and a Redis command that it sheds is not retried.
        write_queue.STALLED_AFTER_S = 10 * SLOW_S
        network.delays_s.update({(name, slow): SLOW_S for name in self.nodes if name != slow})
        try:
            yield
        finally:
            network.delays_s.clear()

    # Writes

    def new_key(self, prefix=None, name=""):
        """A finding shows the name."""
        self.keys.append(b"%b%d %b." % (prefix or rng.choice([b"a", b"m", b"z"]), next(self._numbers), name.encode()))
        return self.keys[-1]

    def new_value(self):
        return b"v%d" % next(self._numbers) + rng.randbytes(rng.choice([0, 0, 30, 31, 400]))

    def put(self, values, ttls=None):
        """`ttls`: by key."""
        started_at, ttls = scheduler.peek(), ttls or {}
        self.db.batch_put([*values], [*values.values()], ttl=[*map(ttls.get, values)])
        for key, value in values.items():
            self.rows.put(key, value, since(started_at), ttl=ttls.get(key))

    def prepare(self, names=WRITES, *, prefix=None, state_for=None):
        """Return these writes, each by a new key. By default, a write meets the next state in each turn."""
        writes, values, ttls = {}, {}, {}
        for place, name in enumerate(names):
            write = WRITES[name]
            state = state_for(write) if state_for else STATES[(place + self.turn) % len(STATES)]
            key = self.new_key(prefix, f"{name} on {state}")
            writes[key] = write
            if state != "absent":
                values[key] = rng.choice([b"100", b"-10"]) if write.value == "add" else self.new_value()
                ttls[key] = {"expiring": 6000, "expired": BRIEF_TTL_S}.get(state)
        self.put(values, ttls)
        scheduler.run(2 * BRIEF_TTL_S)
        return writes

    def write(self, writes, *, ttls=LONG_TTLS_S, callers=None, refusal_of=lambda write, row, call: None):
        """Make prepared writes at once. `refusal_of`: returns the class of the error that is due, if any."""
        self._get(self.db, self.rows, [*writes])
        callers, before = callers or self.callers, {**self.rows.rows}
        calls = []
        for key in rng.sample([*writes], len(writes)):
            version = before[key].version if key in before else 0
            calls.append(callers.call(key, self.new_value(), rng.choice(ttls), version))
        started_at = scheduler.peek()
        results = callers.run([partial(writes[call.key].run, call) for call in calls])
        self.db.get_many([*writes, *(call.other for call in calls)])  # a commit is applied before the next read
        for call, error in zip(calls, results, strict=True):
            write, row = writes[call.key], before.get(call.key)
            if write.applies_to(row):  # or it may fail for either reason
                equal(error and type(error), refusal_of(write, row, call), f"The error of {call.key} ({error})")
                if error is None:
                    self._apply(write, row, call, since(started_at))
        self.cluster.history.checked_calls += len(calls)

    def _apply(self, write, row, call, span):
        # Some writes send the rest of a TTL, which then starts a bit later.
        late_s = span[1] - span[0]
        kept = row and replace(row, expiry=(row.expiry[0] - late_s, row.expiry[1] + late_s))
        value = write.value_after(row, call)
        if write.value in ("rename", "copy"):
            self.keys.append(call.other)
            self.rows.put(call.other, row.value, span, ttl_of=kept)
        if value is None:
            self.rows.delete(call.key)
        elif write.expiry == "set" or (write.expiry == "set if new" and row is None):
            self.rows.put(call.key, value, span, ttl=call.ttl)
        elif write.value != "copy":
            self.rows.put(call.key, value, span, ttl_of=None if write.expiry == "clear" else kept)
            if write.value == "keep":  # without a TTL to remove, it need not write
                self.rows.forget_version(call.key)

    # Comparisons

    def compare(self, when, db=None, rows=None):
        """Compare the value, expiry and version of each key. Scans and gets use different caches."""
        db, rows, started_at = db or self.db, rows or self.rows, scheduler.peek()
        note(f"COMPARE {when}")
        try:
            scan = db.scan(with_ttl=True, reverse=rng.random() < 0.3)
            found = {key: {"value": value, "ttl": ttl} for key, value, ttl in scan}
            for key in sorted({*self.keys, *found}):
                rows.saw(key, since(started_at), **found.get(key, {"value": None}))
            self._get(db, rows, self.keys)
            for key, value in db.get_many(self.keys).items():
                rows.saw(key, since(started_at), value=value)
            number = db.count()
            rows.saw_count(self.keys, since(started_at), number)
        except Mismatch as error:
            raise Mismatch(f"{when}: {error}") from None

    def _get(self, db, rows, keys):
        started_at = scheduler.peek()
        for key, found in db.get_many(keys, with_version=True).items():
            value, version = found or (None, 0)
            rows.saw(key, since(started_at), value=value, version=version)

    def read(self, keys, names=READS, *, callers=None, refusal=None):
        """Read each key in another way, all at once."""
        callers, started_at = callers or self.callers, scheduler.peek()
        pairs = [*zip(keys, rng.sample([*names], len(names)), strict=False)]
        results = callers.run([partial(READS[name][1], callers.call(key)) for key, name in pairs])
        for (key, name), result in zip(pairs, results, strict=True):
            equal(type(result) if isinstance(result, Exception) else None, refusal, f"The error of {name} of {key}")
            if refusal is None:
                self.rows.saw(key, since(started_at), **{READS[name][0]: result})

    @property
    def size(self):
        live = (each for each in self.rows.rows.items() if each[1].expiry[1] > scheduler.peek())
        return sum(len(key) + len(row.value) for key, row in live)

    def compare_size(self, when):
        self.await_report(lambda: (self.listed().used_bytes, self.size), f"{when}: the reported size")

    def await_report(self, found_and_expected, text):
        """Reports lag behind, and a shard may have to be counted first."""
        end = scheduler.peek() + REPORT_S_MAX
        while True:
            found, expected = found_and_expected()
            if found == expected:
                return
            require(scheduler.peek() < end, f"{text} is {found}, not {expected}.")
            scheduler.run(0.3)
