"""Callers offer several times what the nodes can do. That costs only the excess, and no replica its place (S17)."""

import asyncio
from collections import Counter

from shardkv import AsyncClient, Overloaded, ShardKVError
from shardkv.client.aio.flow.window import Window
from shardkv.transport.serving.admission import waiting_room
from shardkv.wire.operations import work_of
from shardkv_node.service import NodeService
from shardkv_node.writes import lane_admission, write_queue
from tests.simulation.stage import Stage
from tests.simulation.story import expect
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import peek, rng, run

REQUEST_S = 0.02
"""The CPU time of a request on a node."""
TIMEOUT_S = 2
USUAL_MEMTABLE_BYTES = 64 << 20
"""A tiny one is full after each group. Writes then stall for a flush, which takes a dozen long turns of the node."""


def _let_requests_take_time():
    handle = NodeService.handle

    def slowly(service, batch, **options):
        scheduler.block(REQUEST_S * sum(work_of(opened.request) is not None for opened in batch))
        handle(service, batch, **options)

    NodeService.handle = slowly
    return lambda: setattr(NodeService, "handle", handle)


def _send_batches_at_once():
    """Let clients have no windows for batches, like threads and many small clients."""

    def enter_at_once(window, cost):
        window.load += cost
        return True

    Window.try_enter = enter_at_once


def _offer(call, rate, seconds, **options):
    """Start calls with rising numbers on a new client. Returns a dict that gets the outcome of each, and the task."""
    outcomes = {}

    async def one(db, number):
        try:
            await call(db, number)
            outcomes[number] = None
        except ShardKVError as error:
            outcomes[number] = type(error)

    async def program():
        async with AsyncClient(ROUTERS, **{"timeout": TIMEOUT_S, **options}) as db:
            tasks = []
            for number in range(int(rate * seconds)):
                tasks.append(asyncio.ensure_future(one(db, number)))
                await asyncio.sleep(1 / rate)
            await asyncio.gather(*tasks)

    return outcomes, scheduler.Loop(f"program-{next(scheduler.serial)}").create_task(program())


def _flood_of_reads(*, direct):
    s = Stage()
    restore = _let_requests_take_time()
    keys = [prefix + b"%d" % number for prefix in (s.a, s.b, s.c) for number in range(20)]
    peak = 1 / REQUEST_S
    heavy, flood = _offer(lambda db, _: db.get_many(keys), 3 * peak, 12, direct=direct)
    run(6)
    before = Counter(heavy.values())
    light, _ = _offer(lambda db, _: db.get(s.a), 2, 4, direct=direct)
    run(5)
    outcomes = Counter(heavy.values()) - before
    expect(outcomes[None] > 0.6 * 5 * peak, f"An overload costs more than the excess: {outcomes}")
    expect(outcomes.keys() == {None, Overloaded}, f"An overload is not named: {outcomes}")
    expect([*light.values()] == [None] * 8, f"A light caller loses its share: {light}")
    status = s.admin.status()
    expect({*status.pressure} == {*s.cluster.nodes}, f"The status names other processes: {status.pressure}")
    expect("is overloaded" in str(status.advice), f"The status has no advice: {status.advice}")
    s.story.wait(flood.done, 1 + 2 * TIMEOUT_S)
    later, calm = _offer(lambda db, _: db.get_many(keys), peak / 2, 1, direct=direct)
    s.story.wait(calm.done)
    expect(not any(later.values()), f"An overload outlasts the load: {later}")
    restore()
    run(20)
    expect(not s.admin.status().pressure, "The status still names an overload.")
    return s.end()


def flood_of_reads_that_need_every_node():
    _send_batches_at_once()
    return _flood_of_reads(direct=True)


def flood_of_reads_through_a_router():
    _send_batches_at_once()
    return _flood_of_reads(direct=False)


def client_spares_an_overloaded_node_and_no_other():
    """Its windows do that."""
    s = Stage()
    restore = _let_requests_take_time()
    peak = 1 / REQUEST_S

    def read(db, number):
        prefix = s.a if number % 50 else s.b
        return db.get_many([prefix + b"%d" % key for key in range(20)])

    def refusals_of_nodes():
        return sum(each.refused["reads"] for each in s.admin.status().pressure.values())

    outcomes, flood = _offer(read, 6 * peak, 10)
    s.story.wait(flood.done, 15)
    counts = Counter(outcomes.values())
    expect(counts[None] > 0.6 * 10 * peak, f"A client keeps back too much: {counts}")
    expect(refusals_of_nodes() < counts[Overloaded] / 2, f"A node must refuse {refusals_of_nodes()} itself: {counts}")
    expect(not any(outcomes[number] for number in outcomes if not number % 50), "Calls for another node are refused.")
    restore()
    return s.end()


def router_spares_an_overloaded_node():
    _send_batches_at_once()
    s = Stage()
    restore = _let_requests_take_time()
    outcomes, flood = _offer(lambda db, _: db.count(prefix=s.a), 6 / REQUEST_S, 16, direct=False)
    s.story.wait(flood.done, 25)
    counts = Counter(outcomes.values())
    refusals = sum(each.refused["scans"] for each in s.admin.status().pressure.values())
    expect(counts[None] > 0.6 * 16 / REQUEST_S, f"A router keeps back too much: {counts}")
    expect(refusals < 0.6 * counts[Overloaded], f"A node must refuse {refusals} itself: {counts}")
    restore()
    return s.end()


def refused_writes_and_commits_have_no_effect():
    # An idle node starts a burst at once. Rows are very slow here, so one of the usual size would silence it for
    # seconds, and it would lose its shards like a frozen node.
    waiting_room.IDLE_ROWS = 64
    s = Stage(3, memtable_bytes=USUAL_MEMTABLE_BYTES)
    restore = _let_requests_take_time()

    def keys_of(number):
        return [s.a + b"%d" % number, (s.a + b"-" if number % 2 else s.b) + b"%d" % number]

    async def write(db, number):
        async def put_both(tx):
            for key in keys_of(number):
                tx.put(key, "x")

        await (db.put_many(dict.fromkeys(keys_of(number), "x")) if number % 2 else db.transact(put_both))

    outcomes, flood = _offer(write, 3 / REQUEST_S, 12, timeout=5, direct=False)
    s.story.wait(flood.done, 30)
    restore()
    counts = Counter(outcomes.values())
    expect(counts[None] > 0.6 * 12 / REQUEST_S, f"An overload costs more than the excess: {counts}")
    # During the first half, the nodes still learn how long their work takes.
    failures = Counter(outcome for number, outcome in outcomes.items() if outcome and number > len(outcomes) / 2)
    expect(failures[Overloaded] > 0.9 * failures.total(), f"Outcomes are unknown: {failures}")

    async def check(db, _):
        found = {key async for key, _ in db.scan()}
        for number, outcome in outcomes.items():
            written = len(found.intersection(keys_of(number)))
            expect(written in {None: [2], Overloaded: [0]}.get(outcome, [0, 2]), f"{outcome} wrote {written} keys.")

    checked, checking = _offer(check, 1, 1, timeout=30)
    s.story.wait(checking.done, 40)
    expect(checked == {0: None}, f"A scan fails after the overload: {checked}")
    return s.end()


def burst_that_fits_into_its_timeouts_finishes():
    s = Stage(memtable_bytes=USUAL_MEMTABLE_BYTES)
    restore = _let_requests_take_time()
    keys = [s.a + b"%d" % number for number in range(50)]
    outcomes, burst = _offer(
        lambda db, _: db.put_many(dict.fromkeys(keys, "x")), 8 / REQUEST_S, 1, timeout=10, direct=False
    )
    s.story.wait(burst.done, 15)
    expect(not any(outcomes.values()), f"A burst is refused: {Counter(outcomes.values())}")
    restore()
    return s.end()


def large_commits_beside_a_bulk_load():
    """The limits are scaled down, so that the loader has more in the queue than the stage of commits takes."""
    lane_admission.ROWS_MAX, write_queue.GROUP_BYTES, write_queue.SHARED_GROUP_BYTES = 8192, 50_000, 20_000
    s = Stage(sync_s=0.02, memtable_bytes=64 << 20)

    async def put_large(tx):
        tx.put(s.a, bytes(10_000))

    _, loading = _offer(lambda db, number: db.put(s.a + b"%d" % number, bytes(10_000)), 300, 1, timeout=30)
    run(0.6)
    commits, committing = _offer(lambda db, _: db.transact(put_large), 10, 0.5, timeout=0.8)
    s.story.wait(lambda: loading.done() and committing.done(), 30)
    expect(not any(commits.values()), f"A commit waits for a bulk load: {commits}")
    return s.end()


def even_lack_of_cpu_time_removes_no_replica():
    s = Stage(3)
    before, ends_at = s.cluster.topology.revision, peek() + 15

    def throttle(name):
        pause_s = 1.8 if peek() > ends_at - 12 and rng.random() < 0.05 else 0.1
        s.faults.pause(name, pause_s)
        if peek() < ends_at:
            scheduler.after(pause_s + 0.005, throttle, name)

    for name in s.cluster.nodes:
        throttle(name)
    run(15)
    expect(s.cluster.topology.revision == before, "An even load removes replicas.")
    run(3)  # the others have caught up, and wait for the one that also has a flush to do
    s.faults.pause(min(s.cluster.nodes), 1.8)
    run(3)
    expect(s.cluster.topology.revision == before, "The last node to catch up is removed.")
    return s.end()
