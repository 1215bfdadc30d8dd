"""Seeds draw mixes of quick and heavy callers beside a slow node, and check the promises of OVERLOAD.md.

Work takes virtual CPU time here. A row costs about twenty times as much as in reality, and the limits that count rows
are that much smaller, so that a few thousand calls overload a node.
"""

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from itertools import count

from shardkv import AsyncClient, OutcomeUnknown, Overloaded, ShardKVError
from shardkv.transport.serving import server_connection
from shardkv.transport.serving.admission import waiting_room
from shardkv.wire.frames import Call
from shardkv_node.engine.group_writer import GroupWriter
from shardkv_node.engine.readable_store import ReadableStore
from shardkv_node.reads import long_calls
from shardkv_node.service import NodeService
from shardkv_node.writes import lane_admission, write_queue
from shardkv_router import forwarding
from shardkv_router.service import RouterService
from tests.simulation.checks import invariants
from tests.simulation.stage import Stage, put
from tests.simulation.story import expect
from tests.simulation.world import network, scheduler
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import note, peek, rng, run
from tests.simulation.world.tiny_limits import replace_constant

ROW_S, REQUEST_S = 25e-6, 100e-6
ORDERS, BATCH = 600, 100
"""The rows of a long scan, and those of a batch."""
TIMEOUTS_S = (0.05, 0.1, 0.25, 1, 5, 30)
SMALL_LIMITS = [
    (long_calls, "STEP_ROWS", 60),
    (long_calls, "SHORT_CALL_ROWS", 12),
    (waiting_room, "IDLE_ROWS", 128),
    (lane_admission, "ROWS_MIN", 128),
    (lane_admission, "ROWS_MAX", 16_000),
    (write_queue, "SHARED_GROUP_BYTES", 8000),
    (server_connection, "ROWS_PER_TURN", 64),
    (forwarding, "JOINED_BYTES_MAX", 26_000),  # a row counts as 64 bytes or more
]
_numbers = count()


def _let_work_take_time():
    def charge(owner, name, seconds_of):
        method = getattr(owner, name)

        def slowly(self, *arguments, **options):
            result = method(self, *arguments, **options)
            scheduler.block(seconds_of(arguments[0], result))
            return result

        setattr(owner, name, slowly)

    def rows_in(batch):
        return sum(len(opened.request.keys) for opened in batch if type(opened.request) is not Call)

    charge(NodeService, "handle", lambda batch, _: REQUEST_S * len(batch))
    charge(NodeService, "_values", lambda read, _: ROW_S * len(read.keys))
    charge(ReadableStore, "scan_page", lambda _, page: ROW_S * len(page.keys))
    charge(GroupWriter, "sequence_group", lambda writes, _: ROW_S * sum(len(write.keys) for write in writes))
    charge(RouterService, "handle", lambda batch, _: REQUEST_S * len(batch) + ROW_S / 2 * rows_in(batch))


@dataclass
class _Call:
    """One call, for the keys with `prefix`. A cross-shard commit also writes one with `other`."""

    kind: str
    prefix: bytes
    other: bytes
    keys: list = field(default_factory=list)
    """Those that it writes."""
    error: ShardKVError | None = None
    seconds: float = 0

    def new_keys(self, number):
        start = self.prefix + b"new:%d:" % next(_numbers)
        self.keys = [start + b"%d" % each for each in range(number)]
        return self.keys

    async def make(self, db):
        started_at = peek()
        try:
            await (QUICK.get(self.kind) or HEAVY[self.kind][0])(db, self)
        except ShardKVError as error:
            self.error = error
            note(f"FAILED {self.kind} after {peek() - started_at:.3f} s: {error.message}")
        self.seconds = peek() - started_at


def _orders(prefix, number):
    return [prefix + b"order:%d" % each for each in range(number)]


async def _scan(db, prefix, limit=None):
    return [row async for row in db.scan(prefix=prefix, limit=limit)]


async def _commit(db, keys):
    async def put_all(tx):
        for key in keys:
            tx.put(key, "x")

    await db.transact(put_all)


async def _commit_across(db, call):
    call.new_keys(1).append(call.other + call.keys[0])
    await _commit(db, call.keys)


QUICK = {
    "get": lambda db, call: db.get(call.prefix),
    "put": lambda db, call: db.put(*call.new_keys(1), "x"),
    "short scan": lambda db, call: _scan(db, call.prefix + b"order:", 5),
    "small count": lambda db, call: db.count(prefix=call.prefix + b"order:59"),
    "small commit": lambda db, call: _commit(db, call.new_keys(2)),
}
HEAVY = {
    "count": (lambda db, call: db.count(prefix=call.prefix + b"order:"), ORDERS),
    "scan": (lambda db, call: _scan(db, call.prefix + b"order:"), ORDERS),
    "get_many": (lambda db, call: db.get_many(_orders(call.prefix, BATCH)), BATCH),
    "put_many": (lambda db, call: db.put_many(dict.fromkeys(call.new_keys(BATCH), "x")), BATCH),
    "commit": (lambda db, call: _commit(db, call.new_keys(BATCH)), BATCH),
    "commit across": (_commit_across, BATCH),
}
"""Each with about the rows that it costs a node."""


class _Program:
    """A process with some clients. `calls` has those that it has started."""

    def __init__(self, s, timeout_s, clients=1, **options):
        self.timeout_s, self.calls, self._tasks = timeout_s, [], []
        self._loop = scheduler.Loop(f"program-{next(scheduler.serial)}")
        options = {"direct": rng.random() < 0.5} | options
        self.clients = [AsyncClient(ROUTERS, timeout=timeout_s, **options) for _ in range(clients)]
        for db in self.clients:
            self.start(self._connect(db, [s.a, s.b, s.c]))
        self.finish()

    async def _connect(self, db, keys):
        for _ in range(25):
            await db.get_many(keys, timeout=5)

    def start(self, job):
        self._tasks.append(self._loop.create_task(job))

    def call(self, db, *arguments):
        self.calls.append(_Call(*arguments))
        return self.calls[-1].make(db)

    def finish(self):
        for task in self._tasks:
            expect(run(100, task.done), "A call does not end.")
            task.result()
        self._tasks.clear()

    def close(self):
        for db in self.clients:
            self.start(db.close())
        self.finish()


def _keep_calling(program, kinds, prefixes, is_running):
    async def repeat(db):
        while is_running:
            await program.call(db, rng.choice(kinds), rng.choice(prefixes), b"")
            await asyncio.sleep(rng.uniform(0.01, 0.05))

    program.start(repeat(program.clients[0]))


def _flood(program, kind, prefix, other, seconds):
    """Start three times as many calls as a node can serve in this time: all at once, or spread over it."""
    calls = int(3 * seconds / (HEAVY[kind][1] * ROW_S))
    pause_s = rng.choice([0, seconds / calls, seconds / calls])

    async def start_calls():
        started = []
        for number in range(calls):
            started.append(asyncio.ensure_future(program.call(rng.choice(program.clients), kind, prefix, other)))
            await asyncio.sleep(pause_s if number % 50 or pause_s else 0.005)
        await asyncio.gather(*started)

    note(f"DREW {calls} of {kind}, {pause_s:.4f} s apart, {len(program.clients)} clients, {program.timeout_s} s")
    program.start(start_calls())


def _slow_down(s, name, kind, is_running):
    def stutter():
        if is_running:
            s.faults.pause(name, 0.3)
            scheduler.after(0.33, stutter)

    if kind == "stutters":
        stutter()
    elif kind == "has a slow disk":
        s.cluster.machines[name].disk.slow_s = 0.3
    elif kind == "has a slow link":
        network.delays_s.update({(other, name): 0.3 for other in s.cluster.nodes})


def _expect_quick_calls_to_succeed(program):
    failed = Counter((call.kind, type(call.error).__name__) for call in program.calls if call.error)
    summary = f"{dict(failed)} of {len(program.calls)}, with a timeout of {program.timeout_s} s"
    note(f"DREW quick calls that failed: {summary}")
    expect(not any(isinstance(call.error, Overloaded) for call in program.calls), f"A quick call is refused: {summary}")
    # Hundreds of batches at once may cause timeouts: a replicated call waits for several steps of the node.
    expect(failed.total() <= len(program.calls) / 10, f"Quick calls time out: {summary}")
    slowest = max(program.calls, key=lambda call: call.seconds)
    expect(slowest.seconds < 0.28, f"A {slowest.kind} waits for others, for {slowest.seconds:.2f} s.")


def _expect_no_refusals_when_idle(program, kind, prefix):
    """Requires: its last call has just ended."""
    if failed := [call for call in program.calls if call.error]:
        run(max(0, program.timeout_s - min(call.seconds for call in failed)))
    before = len(program.calls)
    for _ in range(5):
        for _ in range(2):
            program.start(program.call(program.clients[0], kind, prefix, prefix))
        program.finish()
        run(0.07)
    refused = [call.error for call in program.calls[before:] if isinstance(call.error, Overloaded)]
    expect(not refused, f"An idle server causes a refusal: {refused[:1]}")


def _expect_true_errors(s, calls):
    found = set()

    async def read_all(db):
        found.update([key async for key, _ in db.scan()])

    reader = _Program(s, 30)
    reader.start(read_all(reader.clients[0]))
    reader.finish()
    reader.close()
    for call in calls:
        written, whole = len(found.intersection(call.keys)), len(call.keys)
        allowed = [whole] if call.error is None else [0, whole] if isinstance(call.error, OutcomeUnknown) else [0]
        expect(written in allowed, f"A {call.kind} with the error {call.error!r} wrote {written} of {whole} keys.")


def _mix(heavy_kinds, timeouts_s, slowness, quick_kinds=(*QUICK,), clients=(1, 1, 4, 24), **options):
    """`options`: those of all clients. By default, each program draws whether it talks to the nodes directly."""
    invariants.is_enabled = False  # with hundreds of locks, they would take most of the time
    for module, name, small in SMALL_LIMITS:
        replace_constant(name, getattr(module, name), small)
    long_calls.CALL_ROWS = 4
    replicas = rng.choice([1, 1, 3])
    s = Stage(replicas, nodes=3 if replicas == 1 else 5, memtable_bytes=64 << 20, sync_s=0.001)
    network.latency = lambda: 0.0002
    for prefix in (s.a, s.b, s.c):
        assert s.db.commit(dict.fromkeys(_orders(prefix, ORDERS), put(b"x"))).succeeds
    slow = rng.choice([name for name in s.cluster.nodes if name not in s.shard_of(s.a).holders])
    beside = next((prefix for prefix in (s.b, s.c) if slow in s.shard_of(prefix).holders), s.b)
    quick = [_Program(s, timeout_s, **options) for timeout_s in (rng.choice(TIMEOUTS_S[:2]), rng.choice(TIMEOUTS_S))]
    heavy = [_Program(s, rng.choice(timeouts_s), rng.choice(clients), **options) for _ in range(2)]
    _let_work_take_time()
    note(f"DREW {replicas} replicas; {slow} {slowness}")
    is_running = [True]
    _slow_down(s, slow, slowness, is_running)
    for program in quick:
        _keep_calling(program, quick_kinds, [s.a], is_running)
    run(0.3)
    for program in heavy:
        kind = rng.choice(heavy_kinds)
        _flood(program, kind, s.a, beside, rng.uniform(0.2, 0.6))
        program.finish()
        _expect_no_refusals_when_idle(program, kind, s.a)
        note(f"DREW outcomes: {dict(Counter(type(call.error).__name__ for call in program.calls))}")
        run(rng.choice([0, 1]))
    is_running.clear()
    s.cluster.machines[slow].disk.slow_s = 0
    network.delays_s.clear()
    for program in quick + heavy:
        program.finish()
        program.close()
    for program in quick:
        _expect_quick_calls_to_succeed(program)
    s.expect_no_locks(10)
    _expect_true_errors(s, [call for program in quick + heavy for call in program.calls])
    return s.end()


def quick_calls_beside_any_mix_of_heavy_ones():
    return _mix([*HEAVY], TIMEOUTS_S, rng.choice(["is well", "stutters", "has a slow disk", "has a slow link"]))


def short_scans_beside_a_report():
    return _mix(["count"], [5], "is well")


def quick_writes_beside_large_ones():
    return _mix(["put_many", "commit"], [5], "is well")


def quick_reads_beside_large_ones():
    return _mix(["get_many"], [5], "is well", direct=False)


def quick_calls_beside_commits_with_a_slow_node():
    return _mix(["commit across"], [30], "stutters", ["commit"])  # too large to pass a full stage


def quick_commits_beside_many_clients():
    """A round in which each client gets as many rows takes longer than the shortest timeouts."""
    return _mix(["commit", "commit across"], [30], "is well", ["commit"], clients=[48], direct=True)


def quick_commits_beside_batches_of_many_clients():
    """No client sends enough to be a bulk caller, and the commits are too large to pass a full stage."""
    return _mix(["put_many"], [30], "is well", ["commit"], clients=[48], direct=True)


def calls_after_a_burst_with_short_timeouts():
    return _mix(["scan", "get_many"], [0.25], "is well")
