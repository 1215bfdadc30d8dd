"""What waits holds nothing that others need, and a fault delays only the calls that need the broken part."""

import asyncio
from functools import partial

from shardkv import Admin, AsyncClient, Client, ShardKVError
from shardkv.cli.admin import cluster_status
from shardkv.limits import Limits
from shardkv.wire.messages import Op
from shardkv.wire.transactions import CLIENT_BYTES, ClaimKind, ClaimRequest, Release
from tests.simulation.stage import Stage, put
from tests.simulation.story import expect
from tests.simulation.world import cluster, network, scheduler, threads
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import run

PROMPT_S = 0.9
"""Longer than a few of the slowest messages, and shorter than any wait in these stories."""
FEW_SLOTS = Limits(requests_in_flight_max=8, client_requests_in_flight_max=4)
ONE_ROUTER = "router-1:1"


def _timed(call, *arguments):
    """Return the result or error of a call, and its duration."""
    started = scheduler.peek()
    try:
        result = call(*arguments)
    except ShardKVError as error:
        result = error
    return result, scheduler.peek() - started


def _in_threads(calls):
    """Start a thread for each call. Returns the list to which each adds its result or error."""
    results = []
    for call in calls:
        threads.Thread(lambda call=call: results.append(_timed(call)[0]))
    return results


def _in_program(program):
    task = scheduler.Loop(f"program-{next(scheduler.serial)}").create_task(program)
    assert run(60, task.done)
    return task.result()


def _expect_prompt(what, call, *arguments):
    result, seconds = _timed(call, *arguments)
    expect(not isinstance(result, ShardKVError) and seconds < PROMPT_S, f"{what}: {result!r} after {seconds:.1f} s.")
    return result


def _reserve(stage, key):
    """Hold a key for the longest lease."""
    claim = ClaimRequest(ClaimKind.RESERVATION, scheduler.rng.randbytes(24), [], [], [key], [], 2000)
    assert stage.db.call(Op.CLAIM, claim).succeeds


def _threads_book_a_hot_key(count, **options):
    stage = Stage()

    def book(tx, number):
        if tx.get(b"%b%d" % (stage.b, number)) is None:
            tx.incr(stage.a)
            tx.put(b"%b%d" % (stage.b, number), "booked")

    with Client(ROUTERS, timeout=10, **options) as db:
        results = _in_threads(partial(db.transact, book, number) for number in range(count))
        run(60, lambda: len(results) == count)
        expect(results == [None] * count, f"Waiters starve the holder: {[*filter(None, results)][:1]}")
        expect(db.get(stage.a) == b"%d" % count, "A booking is lost.")
    return stage.end()


def threads_outnumber_the_connections_on_a_hot_key():
    return _threads_book_a_hot_key(32, connections_max=3)


def reservations_outnumber_the_request_slots():
    cluster.DEFAULT_LIMITS = FEW_SLOTS
    return _threads_book_a_hot_key(56, connections_max=1)


def busy_client_lets_a_reservation_run_out():
    stage, client = Stage(), scheduler.rng.randbytes(CLIENT_BYTES)
    holder, waiter, other = (client + bytes([number]) * 8 for number in range(3))
    reserve = partial(ClaimRequest, ClaimKind.RESERVATION, keys=[], expected=[], exclusive=[stage.a], ranges=[])
    assert stage.db.call(Op.CLAIM, reserve(holder, lease_ms=1000)).succeeds
    waiting = stage.db.call(Op.CLAIM, reserve(waiter, lease_ms=100))
    while not run(0.02, lambda: waiting.is_done):
        stage.db.call(Op.RELEASE, Release(other, []))
    expect(waiting.succeeds, "A busy client loses its places in the queue.")
    return stage.end()


def calls_for_a_frozen_node_outnumber_connections_and_slots():
    cluster.DEFAULT_LIMITS = FEW_SLOTS
    stage = Stage()
    for direct in (False, True):
        with Client(ONE_ROUTER, connections_max=3, direct=direct, timeout=10) as db:
            for _ in range(15):
                db.put_many({stage.a: "1", stage.b: "1"}), db.get(stage.a)
            stage.faults.pause(stage.node_of(stage.a), 4)
            results = []
            for call in [partial(db.get, stage.a), partial(db.put, stage.a, "1"), db.count] * 8:
                results.append(_in_threads([call]))
                run(0.02)
            _expect_prompt("A healthy node is delayed", db.put, stage.b, "2")
            _expect_prompt("A healthy node is delayed", db.get, stage.c)
            run(12, lambda results=results: all(results))
            expect(all(each and not isinstance(each[0], ShardKVError) for each in results), f"Calls fail: {results}")
    return stage.end()


async def _frame_mates_of(stuck, key, *, direct, before):
    """Return how long a get and a put of `key` take, if each is in one frame with the same call for `stuck`."""

    async def timed(call):
        started = scheduler.peek()
        await call
        return scheduler.peek() - started

    async with AsyncClient(ONE_ROUTER, direct=direct, timeout=10) as db:
        for _ in range(30):
            await db.get_many([stuck, key])
        await before()
        calls = db.put(stuck, "last"), db.put(key, "v"), db.get(stuck), db.get(key)
        seconds = await asyncio.gather(*map(timed, calls))
        assert seconds[0] > PROMPT_S, "Nothing has waited."
        return max(seconds[1], seconds[3])


def _expect_free_frame_mates(stage, stuck, key, obstruct):
    for direct in (False, True):
        is_ready, is_obstructed = [], []

        async def before(is_ready=is_ready, is_obstructed=is_obstructed):
            is_ready.append(True)
            while not is_obstructed:
                await asyncio.sleep(0.01)

        program = _frame_mates_of(stuck, key, direct=direct, before=before)
        task = scheduler.Loop(f"program-{direct}").create_task(program)
        assert run(10, lambda is_ready=is_ready: is_ready)
        obstruct()
        is_obstructed.append(True)
        assert run(30, task.done)
        expect(task.result() < PROMPT_S, f"Rows wait for others of their frame: {task.result():.1f} s, {direct=}.")
        stage.expect_values({stuck: b"last", key: b"v"}, "A write is lost")
    return stage.end()


def row_of_a_shared_frame_is_reserved():
    stage = Stage()
    return _expect_free_frame_mates(stage, stage.a, stage.a + b"other", lambda: _reserve(stage, stage.a))


def row_of_a_shared_frame_is_locked():
    stage = Stage()
    lock = partial(stage.pause_before_commit, 2, {stage.a: put(b"1"), stage.b: put(b"1")})
    return _expect_free_frame_mates(stage, stage.b, stage.b + b"other", lock)


def row_of_a_shared_frame_is_for_a_dead_node():
    stage = Stage()
    kill = lambda: (stage.faults.kill(stage.node_of(stage.a), 2), run(0.3))  # noqa: E731
    return _expect_free_frame_mates(stage, stage.a, stage.b, kill)


def _covers(missing, shard, key):
    return any(each.shard == shard and each.start <= key and (each.stop is None or key < each.stop) for each in missing)


def _partial_results_beside_a_commit_in_doubt(partition):
    stage = Stage(partition=partition)
    keys = sorted(b"%b%02d" % (prefix, number) for prefix in (stage.a, stage.b, stage.c) for number in range(12))
    locked = [stage.b + b"03", stage.b + b"04", stage.b + b"04-new", stage.b + b"09", stage.c + b"11"]
    with Client(ROUTERS) as db:
        db.delete_range(all=True), db.put_many(dict.fromkeys(keys, bytes(9000)))  # several pages
        home, changes = stage.node_of(stage.a), dict.fromkeys([stage.a, *locked], put(b"new"))
        stage.stop_at("home.prepared", lambda node: stage.faults.kill(node, 60), changes)
        readable = [key for key in keys if key not in locked and stage.node_of(key) != home]
        for reverse in (False, True):
            scan = db.scan(on_shard_error="partial", reverse=reverse)
            found, _ = _timed(lambda scan=scan: sorted(key for key, _ in scan))
            expect(found == readable, f"A partial scan has other rows than the readable ones: {found!r}")
            _expect_missing(stage, scan.missing, locked, readable)
        count = _expect_prompt("A partial count fails", lambda: db.count(on_shard_error="partial"))
        expect(count == len(readable), f"A partial count is {count}, not {len(readable)}.")
        _expect_missing(stage, count.missing, locked, readable)
        rows, seconds = _timed(lambda: db.get_many(keys, on_shard_error="partial"))
        expect(sorted(rows) == readable and seconds < 2, f"A partial read has {len(rows)} rows after {seconds} s.")
        for call in (db.get, db.incr, lambda key: db.count(prefix=key), lambda key: [*db.scan(prefix=key)]):
            if partition == "range" or call in (db.get, db.incr):  # a scan by hash needs the dead node
                with network.without_slow_messages():  # the last attempt has too little time for one
                    error, _ = _timed(call, locked[0])
                expect("transaction" in str(error), f"The error does not name the lock: {error!r}")
    nodes = {node.name: node.locks_in_doubt for node in stage.admin.status().nodes}
    expect(nodes == {name: int(name != home) for name in nodes}, f"The status lacks the locks: {nodes}")
    text = cluster_status.cluster_text({"cluster": cluster_status.seen_by_router(ROUTERS)})
    expect("1 lock in doubt" in text and "The locked keys are unavailable" in text, f"The status is silent: {text}")
    stage.faults.heal()
    stage.expect_no_locks(20)
    return stage.end()


def _expect_missing(stage, missing, locked, readable):
    unread = [key for key in [*locked, stage.a, *readable] if _covers(missing, stage.shard_of(key).id, key)]
    expect(unread == [*locked, stage.a], f"A partial result calls other keys missing: {unread}")
    blamed = {each.shard for each in missing if "transaction" not in each.error.message}
    expect(blamed == {stage.shard_of(stage.a).id}, f"A partial result blames healthy nodes: {missing}")


def partial_results_by_hash_beside_a_commit_in_doubt():
    return _partial_results_beside_a_commit_in_doubt("hash")


def partial_results_by_range_beside_a_commit_in_doubt():
    return _partial_results_beside_a_commit_in_doubt("range")


def most_addresses_lead_to_a_frozen_router():
    """As when routers share a port, the silent one is met several times in a row."""
    stage, addresses = Stage(), ",".join(["router-2:1"] * 7 + [ONE_ROUTER])

    async def ping():
        async with AsyncClient(addresses, timeout=3) as db:
            return await db.ping()

    stage.faults.pause("router-2", 60)
    for _ in range(4):
        with Client(addresses, timeout=3) as db, Admin(addresses, timeout=3) as admin:
            for call in (db.ping, admin.nodes, lambda: db.watch("key").close(), lambda: _in_program(ping())):
                result, _ = _timed(call)
                expect(not isinstance(result, ShardKVError), f"The healthy router is not found: {result}")
    stage.faults.heal()
    return stage.end()


def router_of_an_admin_freezes():
    stage = Stage()
    with Admin(ROUTERS, timeout=3) as admin:
        admin.nodes()
        stage.faults.pause(admin._connection._connection.address[0], 10)
        result, _ = _timed(admin.nodes)
        expect(not isinstance(result, ShardKVError), f"The healthy router is not found: {result}")
    stage.faults.heal()
    return stage.end()
