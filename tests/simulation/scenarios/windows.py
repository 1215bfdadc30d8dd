"""A crowd waits in its client (O14 to O18). It gets as much done as a few callers, and delays no other call."""

import asyncio
from collections import Counter
from contextvars import Context
from statistics import median
from typing import NamedTuple

from shardkv import AsyncClient, Overloaded, ShardKVError, TransactionConflict
from shardkv.client.aio.request_batcher import RequestBatcher
from shardkv.client.core.direct import CALLS_BEFORE_DIRECT
from shardkv_node.engine.store import Store
from shardkv_node.reads import long_calls
from tests.simulation.stage import Stage
from tests.simulation.story import expect
from tests.simulation.world import network, scheduler
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import peek, rng

SEND_S = 0.002
"""The CPU time of a request in a slow client."""
TIMEOUT_S = 2


class _Ended(NamedTuple):
    error: type | None
    seconds: float


def _in_client(s, program, *, send_s=0.0, **options):
    """Run `program(db)` on a new client that has its connections, and check that it leaves the windows empty."""
    send = RequestBatcher._send_group

    def send_slowly(batcher, *arguments):
        scheduler.block(send_s)
        send(batcher, *arguments)

    async def run():
        async with AsyncClient(ROUTERS, **{"timeout": TIMEOUT_S} | options) as db:
            for _ in range(CALLS_BEFORE_DIRECT + 5):
                await db.get_many([s.a, s.b, s.c])
            RequestBatcher._send_group = send_slowly if send_s else send
            await program(db)
            RequestBatcher._send_group = send
            expect(db._transport.windows.are_empty, "A window is not empty at the end.")

    task = scheduler.Loop(f"program-{next(scheduler.serial)}").create_task(run())
    s.story.wait(task.done, 90)
    task.result()
    return s


async def _end_of(call, after_s=0.0):
    if after_s:
        await asyncio.sleep(after_s)
    started_at = peek()
    try:
        await call
    except ShardKVError as error:
        return _Ended(type(error), peek() - started_at)
    return _Ended(None, peek() - started_at)


async def _crowd(calls, every_s=0.0):
    return await asyncio.gather(*(_end_of(call, number * every_s) for number, call in enumerate(calls)))


def _errors(ended):
    return Counter(each.error for each in ended)


def _batches(db, prefix, count):
    return [db.put_many({prefix + b"%d/%d" % (number, row): "x" for row in range(2)}) for number in range(count)]


async def _increase(tx, *keys):
    for key, value in (await tx.get_many(keys)).items():
        tx.put(key, b"%d" % (int(value or 0) + 1))


def _updates(db, prefix, count):
    return [db.transact(_increase, prefix + b"%d" % number) for number in range(count)]


@network.without_slow_messages()
def client_has_more_batches_than_it_can_send():
    """A write that is sent with just enough time may end in OutcomeUnknown if its message is slow."""
    s, fitting = Stage(), int(TIMEOUT_S / SEND_S)

    async def program(db):
        ended = await _crowd(_batches(db, s.a, 3 * fitting))
        errors = _errors(ended)
        expect(errors[None] > 0.7 * fitting, f"A crowd costs more than the excess: {errors}")
        expect(errors.keys() == {None, Overloaded}, f"A full window is not named: {errors}")
        expect(max(each.seconds for each in ended) < TIMEOUT_S + 0.2, "A call outlasts its timeout.")
        expect(await db.count(prefix=s.a) == 1 + 2 * errors[None], "A refused batch has had an effect.")

    return _in_client(s, program, send_s=SEND_S).end()


def program_stays_responsive_while_it_sends_a_crowd():
    s = Stage()

    async def program(db):
        crowd, longest_s = asyncio.ensure_future(_crowd(_batches(db, s.a, 1200))), 0
        while not crowd.done():
            longest_s = max(longest_s, (await _end_of(asyncio.sleep(0.001))).seconds)
        expect(longest_s < 0.3, f"The event loop stands still for {longest_s:.2f} s.")

    return _in_client(s, program, send_s=SEND_S, queue_timeout=60).end()


def program_that_is_busy_in_each_tick_sends_a_crowd():
    """Smaller steps would not shorten its ticks, and most of the crowd would get no turn."""
    s = Stage()

    async def program(db):
        crowd = asyncio.ensure_future(_crowd(_batches(db, s.a, 1000)))
        while not crowd.done():
            scheduler.block(0.06)
            await asyncio.sleep(0)
        errors = _errors(crowd.result())
        expect(errors.keys() == {None}, f"The program's own work holds back its calls: {errors}")

    return _in_client(s, program, send_s=SEND_S, timeout=5).end()


def first_answers_of_a_crowd_are_late():
    """So the window grows beyond what the program can send before the deadlines."""
    s = Stage()

    async def program(db):
        scheduler.after(rng.uniform(0.03, 0.1), s.faults.pause, s.node_of(s.a), rng.uniform(0.1, 0.2))
        longest_s = max(each.seconds for each in await _crowd(_batches(db, s.a, int(3 * TIMEOUT_S / SEND_S))))
        expect(longest_s < TIMEOUT_S + 0.2, f"A call outlasts its timeout: {longest_s:.1f} s")

    return _in_client(s, program, send_s=SEND_S).end()


def crowds_with_a_queue_timeout_finish():
    s = Stage()

    async def program(db):
        on_one_key = [db.transact(_increase, s.c) for _ in range(100)]
        ended = await _crowd([*_batches(db, s.a, 1200), *_updates(db, s.b, 600), *on_one_key])
        expect(max(each.seconds for each in ended) > 2 * TIMEOUT_S, "The crowd is too small.")
        expect(_errors(ended).keys() == {None}, f"Calls fail within their queue_timeout: {_errors(ended)}")

    return _in_client(s, program, send_s=SEND_S, queue_timeout=60).end()


def crowd_with_a_queue_timeout_takes_longer_to_start_than_a_timeout():
    s = Stage()

    async def start(call):
        scheduler.block(TIMEOUT_S / 50)
        await call

    async def program(db):
        errors = _errors(await _crowd(map(start, [*_batches(db, s.a, 50), *_updates(db, s.b, 50)])))
        expect(errors.keys() == {None}, f"The first calls of a crowd fail within their queue_timeout: {errors}")

    return _in_client(s, program, queue_timeout=60).end()


def crowd_of_transactions_needs_a_timeout_for_each_request():
    s = Stage()

    async def rewrite(tx, key):
        await tx.get_many([key, s.a + b"warm"])
        tx.put(key, "x")

    async def program(db):
        keys = [s.a + b"%d" % number for number in range(int(0.65 * 5 / SEND_S))]
        await db.put_many(dict.fromkeys(keys, ""))
        ended = await _crowd(db.transact(rewrite, key) for key in keys)
        expect(max(each.seconds for each in ended) > 5, "The crowd is too small.")
        expect(_errors(ended).keys() == {None}, f"Requests that fit into their timeouts fail: {_errors(ended)}")

    return _in_client(s, program, send_s=SEND_S, timeout=5).end()


def crowd_of_long_counts_takes_turns():
    """The first steps of all fit into one timeout. All steps take three timeouts."""
    s, step_s, counts, keys = Stage(), 0.01, 20, 300
    scan_page, long_calls.STEP_ROWS = Store.scan_page, 10

    def scan_slowly(*arguments, **options):
        scheduler.block(step_s)
        return scan_page(*arguments, **options)

    async def program(db):
        await db.put_many({prefix + b"%d" % number: "" for prefix in (s.a, s.b, s.c) for number in range(keys)})
        Store.scan_page = scan_slowly
        ended = await _crowd(db.count() for _ in range(counts))
        Store.scan_page = scan_page
        expect(_errors(ended).keys() == {None}, f"Long counts keep others from their turn: {_errors(ended)}")
        expect(max(each.seconds for each in ended) > 2 * TIMEOUT_S, "The crowd is too small.")

    return _in_client(s, program).end()


def client_is_offered_three_times_what_it_can_send():
    s = Stage()

    async def program(db):
        ended = await _crowd(_batches(db, s.a, int(3 * 6 / SEND_S)), every_s=SEND_S / 3)
        times = [each.seconds for each in ended[len(ended) // 2 :] if each.error is None]
        expect(len(times) > 0.7 * 3 / SEND_S, f"An overload costs more than the excess: {_errors(ended)}")
        expect(median(times) < TIMEOUT_S / 2, f"Calls start at their last moment: {median(times):.2f} s")

    return _in_client(s, program, send_s=SEND_S).end()


def many_callers_behind_a_slow_link():
    s, round_trip_s, callers = Stage(), 0.1, 120

    async def program(db):
        async def repeat(number):
            for _ in range(10):
                await db.get_many([s.a + b"%d" % number, s.a])

        name = scheduler.current().name
        for other in (*s.cluster.nodes, "router-1", "router-2"):
            network.delays_s[name, other] = network.delays_s[other, name] = round_trip_s / 2
        alone = await _end_of(repeat(0))
        for _ in range(2):  # the window grows during the first round trips
            slowest_s = max(each.seconds for each in await _crowd(map(repeat, range(callers))))
        expect(slowest_s < 2 * alone.seconds, f"The window is too small: {slowest_s:.2f} s, but {alone} alone.")

    return _in_client(s, program).end()


def _crowd_for_a_frozen_node(*, direct, prompt_s):
    s = Stage()

    async def program(db):
        s.faults.pause(s.node_of(s.a), TIMEOUT_S + 1)
        frozen = asyncio.ensure_future(_crowd([*_updates(db, s.a, 400), *_batches(db, s.a, 200)]))
        for after_s in (0.001, 0.3, 1):
            await asyncio.sleep(after_s)
            healthy = await _crowd([*_updates(db, s.b, 5), *_batches(db, s.b, 5)])
            is_prompt = all(each.error is None and each.seconds < prompt_s for each in healthy)
            expect(is_prompt, f"A frozen node delays calls that do not need it: {healthy}")
        errors = _errors(await frozen)
        expect(not errors.keys() & {Overloaded, TransactionConflict}, f"An outage has another error: {errors}")

    with network.without_slow_messages():
        _in_client(s, program, direct=direct)
    scheduler.run(3)
    return s.end()


def crowd_waits_for_a_frozen_node():
    return _crowd_for_a_frozen_node(direct=True, prompt_s=0.1)


def crowd_waits_for_a_frozen_node_through_a_router():
    return _crowd_for_a_frozen_node(direct=False, prompt_s=0.3)


def _crowd_on_two_keys(*, every=0.0, start_s=0.001, share=1 / 3):
    """This `share` of what fits must commit. A burst gets from half of it to all, and a collapse a few percent.

    `every`: the time between two calls, in commits. `start_s`: the CPU time in which the program starts a call.
    """
    s, timeout_s = Stage(), 5

    async def read(tx):
        await tx.get(s.a)

    async def program(db):
        async def start():
            scheduler.block(start_s)
            await db.transact(_increase, s.a, s.b)

        async def repeat():
            for _ in range(5):
                await db.transact(_increase, s.a, s.b)

        rate = 8 * 5 / max(each.seconds for each in await _crowd(repeat() for _ in range(8)))
        calls = [start() for _ in range(int(rate * 25))]
        crowd = asyncio.ensure_future(_crowd(calls, every / rate))
        await asyncio.sleep(1.5 + len(calls) * start_s)
        others = await _crowd([*_updates(db, s.c, 3), db.transact(read)])
        errors, fitting = _errors(await crowd), rate * timeout_s + len(calls) * every
        expect(errors[None] > share * fitting, f"Losers crowd out the holder: {errors}, although {fitting:.0f} fit.")
        expect(errors.keys() == {None, TransactionConflict}, f"A busy key has another error: {errors}")
        expect(all(not each.error and each.seconds < 0.6 for each in others), f"A busy key delays others: {others}")
        expect(int(await db.get(s.a)) == 8 * 5 + errors[None], "The counter is wrong.")

    return _in_client(s, program, send_s=2 * SEND_S, timeout=timeout_s).end()


def crowd_on_two_keys_comes_at_once():
    return _crowd_on_two_keys()


def crowd_on_two_keys_takes_seconds_to_start():
    return _crowd_on_two_keys(start_s=0.003)


def crowd_on_two_keys_comes_at_three_times_their_rate():
    return _crowd_on_two_keys(every=1 / 3, share=0.5)


def _crowd_of_blind_commits(keys_of, count=300, **options):
    s = Stage(sync_s=0.005)

    async def overwrite(tx, number):
        tx.put_many(dict.fromkeys(keys_of(s, number), "x"))

    async def program(db):
        calls = [db.transact(overwrite, number) for number in range(count)]
        blind = asyncio.ensure_future(_crowd(calls))
        await asyncio.sleep(1)
        others = await _crowd(db.transact(_increase, s.a + b"%d" % number, s.b + b"-%d" % number) for number in (0, 1))
        expect(all(not each.error and each.seconds < 0.6 for each in others), f"A busy key delays others: {others}")
        expect(not blind.done(), "The crowd is too small.")
        errors = _errors(await blind)
        expect(errors.keys() == {None}, "A crowd that fits into its timeouts fails.")

    return _in_client(s, program, **options or {"timeout": 10}).end()


def crowd_of_blind_commits_on_one_key_delays_no_other():
    return _crowd_of_blind_commits(lambda s, number: [s.a, s.b])


def patient_crowd_of_blind_commits_on_one_key_delays_no_other():
    """It is larger than a window becomes."""
    return _crowd_of_blind_commits(lambda s, number: [s.a, s.b], 600, timeout=5, queue_timeout=60)


def crowd_of_commits_that_share_their_second_key_delays_no_other():
    return _crowd_of_blind_commits(lambda s, number: [s.a + b"/%d" % number, s.a + b"last", s.b + b"/%d" % number])


def holder_of_a_busy_key_reads_it_in_a_nested_transaction():
    """Both come from one function, as with a helper of the program."""
    s = Stage()

    async def program(db):
        async def step(tx, is_outer):
            if is_outer:
                await _increase(tx, s.a)
                await db.transact(step, False)
            else:
                await tx.get(s.a)

        errors = _errors(await _crowd(db.transact(step, True) for _ in range(100)))
        expect(errors.keys() == {None}, f"The holder of a key waits behind those that wait for it: {errors}")

    return _in_client(s, program).end()


def holder_of_a_busy_key_waits_for_a_task_that_reads_it():
    """That task runs the same function, and nothing shows that it is awaited."""
    s = Stage()

    async def program(db):
        async def step(tx, is_outer):
            if is_outer:
                await _increase(tx, s.a)
                await asyncio.create_task(read(), context=Context())
            else:
                await tx.get(s.a)

        async def read():
            await db.transact(step, False)

        errors = _errors(await _crowd(db.transact(step, True) for _ in range(60)))
        expect(errors.keys() == {None}, f"The holder of a key waits behind those that wait for it: {errors}")

    return _in_client(s, program, timeout=5).end()


def hurried_readers_of_a_busy_key_share_a_function_with_its_writers():
    s = Stage()

    async def step(tx, is_writer):
        await (_increase(tx, s.a) if is_writer else tx.get(s.a))

    async def program(db):
        calls = [db.transact(step, True) for _ in range(400)]
        writers = asyncio.ensure_future(_crowd(calls))
        await asyncio.sleep(0.7)
        errors = _errors(await _crowd((db.transact(step, False, timeout=0.5) for _ in range(20)), 0.01))
        expect(errors.keys() == {None}, f"Calls that only read a busy key fail: {errors}")
        expect(not writers.done(), "The crowd is too small.")
        await writers

    return _in_client(s, program, send_s=SEND_S, timeout=5).end()


def job_keeps_its_lease_beside_a_crowd():
    """It is taken, renewed and finished while a crowd waits for longer than its lease."""
    s, lease_s = Stage(), 4

    async def program(db):
        async def work():
            first, second = await queue.take_many(2, lease=lease_s)  # reads their payloads in a batch
            async with first:
                await asyncio.sleep(lease_s)
                first.check()
            await second.finish()

        queue = db.queue("jobs")
        await queue.put_many([bytes(100_000)] * 2)
        key = queue._store.keys.payloads
        prefix = next(each for each in (s.a, s.b, s.c) if s.node_of(each) == s.node_of(key))
        reads = [db.get_many([prefix, prefix + b"warm"]) for _ in range(1500)]
        crowd = asyncio.ensure_future(_crowd([*reads, *_batches(db, prefix, 6000)]))
        ended = await _end_of(work(), after_s=0.1)
        expect(ended.error is None and not crowd.done(), f"A job waits until its lease has ended: {ended}")
        await crowd

    return _in_client(s, program, send_s=SEND_S, queue_timeout=60).end()
