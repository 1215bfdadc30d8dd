"""A burst waits in its client (O14 to O19). It gets as much done as a few callers, and delays no other call."""

import asyncio
from collections import Counter
from contextvars import Context
from statistics import median
from typing import NamedTuple

from shardkv import (
    AsyncClient,
    DeadlineExceeded,
    OutcomeUnknown,
    Overloaded,
    RouterUnavailable,
    ShardKVError,
    ShardUnavailable,
    TransactionConflict,
)
from shardkv.client.aio.flow import windows
from shardkv.client.aio.request_batcher import RequestBatcher
from shardkv.client.core.direct import CALLS_BEFORE_DIRECT
from shardkv.transport.serving.admission.open_watches import WaitingCalls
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


def _in_client(s, program, *, send_s=0.0, is_warm=True, **options):
    """Run `program(db)` on a new client, and check that it leaves the windows empty. `is_warm`: it is connected."""
    send = RequestBatcher._send_group

    def send_slowly(batcher, *arguments):
        scheduler.block(send_s)
        send(batcher, *arguments)

    async def run():
        async with AsyncClient(ROUTERS, **{"timeout": TIMEOUT_S} | options) as db:
            for _ in range((CALLS_BEFORE_DIRECT + 5) * is_warm):
                await db.get_many([s.a, s.b, s.c])
            RequestBatcher._send_group = send_slowly if send_s else send
            await program(db)
            RequestBatcher._send_group = send
            answered_by = peek() + db._timeout_s  # cancelled requests keep their permits
            while not db._transport.windows.are_empty and peek() < answered_by:
                await asyncio.sleep(0.1)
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
    except (ShardKVError, TimeoutError) as error:
        return _Ended(type(error), peek() - started_at)
    return _Ended(None, peek() - started_at)


async def _burst(calls, every_s=0.0):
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


def _expect_all(ended, finding="Calls of a burst fail"):
    expect(_errors(ended).keys() == {None}, f"{finding}: {_errors(ended)}")


def _expect_prompt(ended, seconds, finding):
    expect(all(not each.error and each.seconds < seconds for each in ended), f"{finding}: {ended}")


async def _within(seconds, call):
    async with asyncio.timeout(seconds):
        await call


# A burst finishes


def client_has_more_batches_than_it_can_send():
    s, fitting = Stage(), int(TIMEOUT_S / SEND_S)

    async def program(db):
        ended = await _burst(_batches(db, s.a, 3 * fitting))
        _expect_all(ended)
        expect(max(each.seconds for each in ended) < 3 * TIMEOUT_S / 0.8, "A burst is slower than a few callers.")

    return _in_client(s, program, send_s=SEND_S).end()


def queue_timeout_ends_the_wait_of_a_burst():
    s, fitting = Stage(), int(1 / SEND_S)

    async def program(db):
        ended = await _burst(_batches(db, s.a, 3 * fitting))
        errors = _errors(ended)
        expect(errors[None] > 0.7 * fitting, f"A burst costs more than the excess: {errors}")
        expect(errors.keys() == {None, Overloaded}, f"A full window is not named: {errors}")
        expect(max(each.seconds for each in ended) < 1.8, "A call outlasts its queue_timeout.")
        expect(await db.count(prefix=s.a) == 1 + 2 * errors[None], "A refused batch has had an effect.")

    return _in_client(s, program, send_s=SEND_S, queue_timeout=1).end()


def program_stays_responsive_while_it_sends_a_burst():
    s = Stage()

    async def program(db):
        burst, longest_s = asyncio.ensure_future(_burst(_batches(db, s.a, 1200))), 0
        while not burst.done():
            longest_s = max(longest_s, (await _end_of(asyncio.sleep(0.001))).seconds)
        expect(longest_s < 0.3, f"The event loop stands still for {longest_s:.2f} s.")

    return _in_client(s, program, send_s=SEND_S).end()


def program_that_is_busy_in_each_tick_sends_a_burst():
    """Smaller steps would not shorten its ticks, and most of the burst would get no turn."""
    s = Stage()

    async def program(db):
        burst = asyncio.ensure_future(_burst(_batches(db, s.a, 1000)))
        while not burst.done():
            scheduler.block(0.06)
            await asyncio.sleep(0)
        errors = _errors(burst.result())
        expect(errors.keys() == {None}, f"The program's own work holds back its calls: {errors}")

    return _in_client(s, program, send_s=SEND_S, timeout=5).end()


def first_answers_of_a_burst_are_late():
    """The window must not take that for the usual time, and grow beyond what the program can send in a timeout."""
    s = Stage()

    async def program(db):
        scheduler.after(rng.uniform(0, 0.1), s.faults.pause, s.node_of(s.a), rng.uniform(0.1, 0.4))
        _expect_all(await _burst(_batches(db, s.a, int(3 * TIMEOUT_S / SEND_S))))

    return _in_client(s, program, send_s=SEND_S).end()


def burst_of_all_kinds_finishes():
    s = Stage()

    async def program(db):
        on_one_key = [db.transact(_increase, s.c) for _ in range(100)]
        ended = await _burst([*_batches(db, s.a, 1200), *_updates(db, s.b, 600), *on_one_key])
        expect(max(each.seconds for each in ended) > 2 * TIMEOUT_S, "The burst is too small.")
        _expect_all(ended)

    return _in_client(s, program, send_s=SEND_S).end()


def _burst_of_jobs(first_call):
    """Their later calls meet a queue whose oldest waiter is overdue. Some come from tasks of their own."""
    s = Stage()

    async def program(db):
        async def job(number):
            await first_call(s, db, number)
            await asyncio.sleep(3 * TIMEOUT_S * (number % 10 == 0) * rng.random())
            await _one_batch(s, db, number)
            await asyncio.gather(*_batches(db, s.a + b"%d/" % number, 1 + (number % 10 == 0)))

        _expect_all(await _burst(map(job, range(int(1.5 * TIMEOUT_S / SEND_S)))), "A job is refused halfway")

    return _in_client(s, program, send_s=SEND_S).end()


def burst_of_jobs_with_several_calls_finishes():
    return _burst_of_jobs(_one_batch)


def burst_of_jobs_that_start_with_a_get_finishes():
    return _burst_of_jobs(lambda s, db, _: db.get(s.a))


def _burst_that_starts_slowly(*, is_warm):
    s = Stage()

    async def start(call):
        scheduler.block(TIMEOUT_S / 50)
        await call

    async def program(db):
        puts = [db.put(s.c + b"%d" % number, "") for number in range(50)]
        calls = [*puts, *_batches(db, s.a, 50), *_updates(db, s.b, 50)]
        _expect_all(await _burst(map(start, calls)), "The first calls of a burst fail")

    return _in_client(s, program, is_warm=is_warm).end()


def burst_takes_longer_to_start_than_a_timeout():
    return _burst_that_starts_slowly(is_warm=True)


def burst_of_a_new_client_takes_longer_to_start_than_a_timeout():
    return _burst_that_starts_slowly(is_warm=False)


async def _start_puts_slowly(s, db):
    async def put(number):
        scheduler.block(TIMEOUT_S / 20)
        await db.put(s.c + b"%d" % number, "")

    _expect_all(await _burst(map(put, range(50))), "The first calls of a burst fail")


def burst_starts_slowly_before_its_node_is_connected():
    """The client has routes. The calls for the other node then take the detour through a router."""
    s = Stage()

    async def program(db):
        for _ in range(CALLS_BEFORE_DIRECT + 5):
            await db.get(s.a)
        await _start_puts_slowly(s, db)

    return _in_client(s, program, is_warm=False).end()


def burst_starts_slowly_and_loses_its_connection():
    s = Stage()

    async def program(db):
        scheduler.after(TIMEOUT_S / 2, s.faults.reset, s.node_of(s.c), 0)
        await _start_puts_slowly(s, db)

    return _in_client(s, program).end()


def program_blocks_its_loop_while_a_burst_waits():
    """The answers are in its sockets, so the queue has not stood still."""
    s = Stage()

    async def program(db):
        reads = [db.get_many([s.a, s.a + b"warm"]) for _ in range(2000)]
        burst = asyncio.ensure_future(_burst(reads))
        await asyncio.sleep(0.1)
        scheduler.block(1.5 * TIMEOUT_S)
        errors = _errors(await burst)
        expect(errors[None] > 1800, f"A pause of the program ends the calls that wait: {errors}")

    return _in_client(s, program, send_s=SEND_S).end()


def _burst_on_a_slow_link(call, **options):
    """Each call needs 0.1 s on the link, and all of them three timeouts."""
    s, value = Stage(), bytes(10_000)

    async def program(db):
        network.bytes_per_s[scheduler.current().name] = 1_000_000
        burst = asyncio.ensure_future(_burst(call(db, s.a + b"%d" % (number % 8), value) for number in range(60)))
        await asyncio.sleep(1.5)
        small = await _burst(_batches(db, s.a + b"small", 2))
        _expect_all(await burst, "A slow link ends calls")
        _expect_prompt(small, 1, "A small write waits for a bulk job")

    return _in_client(s, program, **options).end()


def _large_batch(db, prefix, value):
    return db.put_many({prefix + b"/%d" % row: value for row in range(10)})


def burst_of_batches_on_a_slow_link():
    return _burst_on_a_slow_link(_large_batch)


def burst_of_batches_on_a_slow_link_to_a_router():
    return _burst_on_a_slow_link(_large_batch, direct=False, is_warm=False)


def burst_of_puts_on_a_slow_link():
    return _burst_on_a_slow_link(lambda db, key, value: db.put(key, 10 * value))


def _burst_with_large_replies(read, **options):
    """The replies need five timeouts on the link, and the first of them follow small ones. Some calls write."""
    s = Stage()
    keys = [s.a + b"%d" % number for number in range(100)]

    async def program(db):
        await db.put_many(dict.fromkeys(keys, bytes(20_000)))
        network.received_bytes_per_s[scheduler.current().name] = 200_000
        await _burst(read(db, [s.a, s.a + b"warm"]) for _ in range(50))
        reads = [read(db, keys[at : at + 5]) for at in range(0, 100, 5)]
        ended = await _burst([*reads, *_batches(db, s.a + b"small", 40), *_updates(db, s.a + b"small", 10)])
        _expect_all(ended, "A slow link ends calls")
        expect(max(each.seconds for each in ended) > 2 * TIMEOUT_S, "The burst is too small.")

    return _in_client(s, program, **options).end()


def burst_of_batches_with_large_replies():
    return _burst_with_large_replies(lambda db, keys: db.get_many(keys))


def burst_of_gets_with_large_replies():
    return _burst_with_large_replies(lambda db, keys: asyncio.gather(*map(db.get, keys)))


def burst_with_large_replies_from_a_router():
    return _burst_with_large_replies(lambda db, keys: asyncio.gather(*map(db.get, keys)), direct=False)


def small_calls_pass_a_burst_of_large_ones():
    s = Stage()

    async def program(db):
        large = [db.put_many({s.a + b"%d/%d" % (number % 9, row): "" for row in range(65)}) for number in range(600)]
        burst = asyncio.ensure_future(_burst(large))
        await asyncio.sleep(0.5)
        small = await _burst([*_batches(db, s.a + b"small", 3), *_updates(db, s.a, 3)])
        expect(not burst.done(), "The burst is too small.")
        _expect_prompt(small, 2, "A small write waits for a bulk job")
        _expect_all(await burst)

    return _in_client(s, program, send_s=5 * SEND_S).end()


def burst_of_transactions_needs_a_timeout_for_each_request():
    s = Stage()

    async def rewrite(tx, key):
        await tx.get_many([key, s.a + b"warm"])
        tx.put(key, "x")

    async def program(db):
        keys = [s.a + b"%d" % number for number in range(int(0.65 * 5 / SEND_S))]
        await db.put_many(dict.fromkeys(keys, ""))
        ended = await _burst(db.transact(rewrite, key) for key in keys)
        expect(max(each.seconds for each in ended) > 5, "The burst is too small.")
        expect(_errors(ended).keys() == {None}, f"Requests that fit into their timeouts fail: {_errors(ended)}")

    return _in_client(s, program, send_s=SEND_S, timeout=5).end()


def burst_of_watches_starts():
    """A router needs three timeouts for all of them."""
    s, count, add = Stage(), 300, WaitingCalls.add

    def add_slowly(*arguments):
        scheduler.block(3 * TIMEOUT_S / count * scheduler.current().name.startswith("router"))
        add(*arguments)

    async def program(db):
        WaitingCalls.add = add_slowly
        ended = await _burst(db.watch(s.a + b"%d" % number) for number in range(count))
        WaitingCalls.add = add
        _expect_all(ended)
        expect(max(each.seconds for each in ended) > 2 * TIMEOUT_S, "The burst is too small.")

    return _in_client(s, program).end()


def burst_of_long_counts_takes_turns():
    """The first steps of all fit into one timeout. All steps take three timeouts."""
    s, step_s, counts, keys = Stage(), 0.01, 20, 300
    scan_page, long_calls.STEP_ROWS = Store.scan_page, 10

    def scan_slowly(*arguments, **options):
        scheduler.block(step_s)
        return scan_page(*arguments, **options)

    async def program(db):
        await db.put_many({prefix + b"%d" % number: "" for prefix in (s.a, s.b, s.c) for number in range(keys)})
        Store.scan_page = scan_slowly
        ended = await _burst(db.count() for _ in range(counts))
        Store.scan_page = scan_page
        expect(_errors(ended).keys() == {None}, f"Long counts keep others from their turn: {_errors(ended)}")
        expect(max(each.seconds for each in ended) > 2 * TIMEOUT_S, "The burst is too small.")

    return _in_client(s, program).end()


# A lasting overload


def _overload(call_of, rate, *, cancel_s=None, share=0.7):
    """Offer three times `rate` for ten timeouts. In the last four, the first backlog has long been cleared."""
    s, seconds = Stage(), 10 * TIMEOUT_S

    async def program(db):
        async def call(number):
            await _within(cancel_s, call_of(s, db, number))
            backlog.append(db._transport.windows.waiting)

        backlog = []
        ended = await _burst(map(call, range(int(3 * rate * seconds))), every_s=1 / (3 * rate))
        last = ended[-int(0.4 * len(ended)) :]
        times = [each.seconds for each in last if each.error is None] or [0]
        expect(len(times) > share * rate * 0.4 * seconds, f"An overload costs more than the excess: {_errors(last)}")
        expect(median(times) < TIMEOUT_S / 2, f"An overload keeps a long backlog: {median(times):.2f} s")
        expect(max(backlog) < 2 * 3 * rate * TIMEOUT_S, f"An overload keeps a long backlog: {max(backlog)} calls")
        expect(_errors(ended).keys() <= {None, Overloaded, TimeoutError}, f"It has other errors: {_errors(ended)}")

    return _in_client(s, program, send_s=5 * SEND_S).end()


def _one_batch(s, db, number):
    return _batches(db, s.a + b"%d/" % number, 1)[0]


def _one_update(s, db, number):
    return db.transact(_increase, s.a + b"%d" % number, s.a + b"%d+" % number)


def client_is_offered_three_times_what_it_can_send():
    return _overload(_one_batch, 1 / (5 * SEND_S))


def overload_of_batches_that_the_program_cancels():
    return _overload(_one_batch, 1 / (5 * SEND_S), cancel_s=TIMEOUT_S / 2, share=0.5)


def overload_of_a_slow_link_that_the_program_cancels():
    """A cancelled request is still on the link, so its permit must not go to the next one."""
    s, seconds, rate, value = Stage(), 6 * TIMEOUT_S, 10, bytes(4000)

    async def program(db):
        network.bytes_per_s[scheduler.current().name] = 400_000
        batches = (_large_batch(db, s.a + b"%d" % (number % 50), value) for number in range(3 * rate * seconds))
        ended = await _burst((_within(1, batch) for batch in batches), 1 / (3 * rate))
        last = _errors(ended[len(ended) // 2 :])
        expect(last[None] > 0.5 * rate * seconds / 2, f"An overload costs more than the excess: {last}")

    return _in_client(s, program).end()


def overload_from_a_task_that_is_part_of_the_burst():
    """It has made a call of its own while others waited, and then starts a task for each new call."""
    s, rate, seconds = Stage(), 1 / (5 * SEND_S), 8 * TIMEOUT_S

    async def program(db):
        async def dispatch():
            await asyncio.sleep(0.1)
            await _one_batch(s, db, 0)
            return await _burst((_one_batch(s, db, each) for each in range(int(3 * rate * seconds))), 1 / (3 * rate))

        _, ended = await asyncio.gather(
            _burst(_batches(db, s.b, 150)), asyncio.create_task(dispatch(), context=Context())
        )
        longest_s = max(each.seconds for each in ended)
        expect(longest_s < 4 * TIMEOUT_S, f"An overload keeps a long backlog: {longest_s:.1f} s")

    return _in_client(s, program, send_s=5 * SEND_S).end()


def overload_of_a_key_whose_reads_are_quick():
    """Only reservations wait, and no new call has one."""
    s, seconds, rate = Stage(), 10 * TIMEOUT_S, 30

    async def count(tx):
        await _increase(tx, s.b)
        await asyncio.sleep(0.1)

    async def program(db):
        ended = await _burst((db.transact(count) for _ in range(rate * seconds)), 1 / rate)
        longest_s = max(each.seconds for each in ended[-4 * rate :])
        expect(longest_s < 2 * TIMEOUT_S, f"An overload keeps a long backlog: {longest_s:.1f} s")

    return _in_client(s, program).end()


def some_calls_of_a_function_overload_a_key():
    """All calls first read a key of their own on one node."""
    s, seconds, rate = Stage(), 12 * TIMEOUT_S, 50

    async def order(tx, number):
        await tx.get(s.a + b"%d" % number)
        if number % 10:
            await _increase(tx, s.b)
            await asyncio.sleep(0.05)

    async def program(db):
        ended = await _burst((db.transact(order, number) for number in range(rate * seconds)), 1 / rate)
        _expect_all(ended[::10], "A busy key ends calls that do not need it")
        longest_s = max(each.seconds for each in ended[len(ended) // 2 :])  # by then, the first backlog is cleared
        expect(longest_s < 3 * TIMEOUT_S, f"An overload keeps a long backlog: {longest_s:.1f} s")

    return _in_client(s, program).end()


def overload_of_a_key_by_shared_and_exclusive_reservations():
    """Every third call conflicts at a read, so its reservation is shared, and waits in the slower queue."""
    s, seconds, rate = Stage(), 15 * TIMEOUT_S, 24

    async def order(tx, number):
        await tx.get(s.a)
        await tx.get_many([s.b, s.c] if number % 3 else [s.b])
        await asyncio.sleep(0.12)
        await _increase(tx, s.b, s.c)

    async def program(db):
        await db.put_many(dict.fromkeys([s.a, s.b], "0"))
        ended = await _burst((db.transact(order, number) for number in range(rate * seconds)), 1 / rate)
        expect(_errors(ended)[None] > 6 * seconds, f"An overload costs more than the excess: {_errors(ended)}")
        longest_s = max(each.seconds for each in ended[len(ended) // 2 :])  # by then, the first backlog is cleared
        expect(longest_s < 3 * TIMEOUT_S, f"An overload keeps a long backlog: {longest_s:.1f} s")

    with network.without_slow_messages():
        return _in_client(s, program).end()


def calls_with_a_long_timeout_beside_an_overload_of_their_key():
    """They run the same function, but have a queue of their own."""
    s, seconds, rate = Stage(), 5 * TIMEOUT_S, 40

    async def order(tx, number):
        await tx.get(s.a + b"%d" % number)
        await _increase(tx, s.b)
        await asyncio.sleep(0.05)

    async def program(db):
        hurried, patient = await asyncio.gather(
            _burst((db.transact(order, number) for number in range(rate * seconds)), 1 / rate),
            _burst((db.transact(order, -number, timeout=60) for number in range(2 * seconds)), 0.5),
        )
        expect(_errors(hurried)[Overloaded], "The overload is too small.")
        _expect_all(patient, "Calls are refused for a queue that they do not need")

    return _in_client(s, program).end()


def one_cancelled_call_before_bursts_that_fit():
    """Each second, calls for half a second arrive within a fifth of one."""
    s = Stage()

    async def program(db):
        calls = (_end_of(_one_batch(s, db, number)) for number in range(50))
        await asyncio.gather(*calls, _end_of(_within(0.15, _one_batch(s, db, 50))))
        for _ in range(4):
            await asyncio.sleep(0.5)
            ended = await _burst((_one_batch(s, db, number) for number in range(50)), 0.004)
        _expect_all(ended, "A client that keeps up refuses calls")

    return _in_client(s, program, send_s=5 * SEND_S).end()


def overload_of_transactions_on_distinct_keys():
    return _overload(_one_update, 1 / (10 * SEND_S))


def overload_of_transactions_that_the_program_cancels():
    return _overload(_one_update, 1 / (10 * SEND_S), cancel_s=TIMEOUT_S / 2, share=0.5)


def overload_of_commits_whose_reads_are_quick():
    """No new call waits for its first request."""
    s, seconds = Stage(), 8 * TIMEOUT_S

    async def rewrite(tx, key):
        await tx.get(key)
        tx.put(key, bytes(20_000))

    async def program(db):
        network.bytes_per_s[scheduler.current().name] = 400_000
        ended = await _burst((db.transact(rewrite, s.a + b"%d" % number) for number in range(60 * seconds)), 1 / 60)
        expect(_errors(ended)[None] > 0.7 * 20 * seconds, f"An overload costs more than the excess: {_errors(ended)}")
        longest_s = max(each.seconds for each in ended)
        expect(longest_s < 5 * TIMEOUT_S, f"An overload keeps a long backlog: {longest_s:.1f} s")

    return _in_client(s, program).end()


# Calls that need different things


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
            slowest_s = max(each.seconds for each in await _burst(map(repeat, range(callers))))
        expect(slowest_s < 2 * alone.seconds, f"The window is too small: {slowest_s:.2f} s, but {alone} alone.")

    return _in_client(s, program).end()


def _burst_for_a_frozen_node(*, direct, prompt_s):
    s = Stage()

    async def program(db):
        s.faults.pause(s.node_of(s.a), TIMEOUT_S + 1)
        frozen = asyncio.ensure_future(_burst([*_updates(db, s.a, 400), *_batches(db, s.a, 200)]))
        for after_s in (0.001, 0.3, 1):
            await asyncio.sleep(after_s)
            healthy = await _burst([*_updates(db, s.b, 5), *_batches(db, s.b, 5)])
            _expect_prompt(healthy, prompt_s, "A frozen node delays calls that do not need it")
        ended = await frozen
        errors = _errors(ended)
        expect(errors[OutcomeUnknown] < 50 < errors[DeadlineExceeded], f"Waiters are sent to a frozen node: {errors}")
        expect(max(each.seconds for each in ended) < TIMEOUT_S + 0.2, "A queue that stands still keeps its waiters.")
        expect(not errors.keys() & {Overloaded, TransactionConflict}, f"An outage has another error: {errors}")

    with network.without_slow_messages():
        _in_client(s, program, direct=direct)
    scheduler.run(3)
    return s.end()


def burst_waits_for_a_frozen_node():
    return _burst_for_a_frozen_node(direct=True, prompt_s=0.1)


def burst_waits_for_a_frozen_node_through_a_router():
    return _burst_for_a_frozen_node(direct=False, prompt_s=0.1)


def _put_in_a_burst(db, prefix, number):
    db._transport.windows.free_bytes = 0  # as behind 4,000 other calls on one key
    return db.put(prefix + b"%d" % number, "x")


def puts_wait_for_a_frozen_node():
    s = Stage()

    async def program(db):
        s.faults.pause(s.node_of(s.a), TIMEOUT_S + 1)
        frozen = asyncio.ensure_future(_burst(_put_in_a_burst(db, s.a, number) for number in range(200)))
        healthy = await _burst((_put_in_a_burst(db, s.b, number) for number in range(5)), 0.2)
        _expect_prompt(healthy, 0.1, "A frozen node delays calls that do not need it")
        errors = _errors(ended := await frozen)
        expect(errors[OutcomeUnknown] < 50 < errors[DeadlineExceeded], f"Waiters are sent to a frozen node: {errors}")
        expect(max(each.seconds for each in ended) < TIMEOUT_S + 0.2, "A queue that stands still keeps its waiters.")

    with network.without_slow_messages():
        _in_client(s, program)
    scheduler.run(3)
    return s.end()


def calls_for_many_nodes_share_a_queue_with_those_for_a_frozen_one():
    """The stage has only three nodes, so one counts as many. Those for `a` and `c` share the queue "not b"."""
    s, windows.NODES_NAMED = Stage(), 0

    async def program(db):
        s.faults.pause(s.node_of(s.a), TIMEOUT_S + 1)
        busy, frozen, healthy = (_batches(db, *each) for each in [(s.b, 100), (s.a, 400), (s.c, 100)])
        ended = await _burst([*busy, *frozen, *healthy])
        _expect_prompt(ended[:100] + ended[-100:], 0.5, "A frozen node delays calls that do not need it")

    with network.without_slow_messages():
        _in_client(s, program)
    scheduler.run(3)
    return s.end()


def _burst_for_an_unavailable_shard(call, **options):
    """Its node is healthy, and has another shard."""
    s = Stage()
    node = s.node_of(s.a)
    s.admin.split_shard(s.shard_of(s.a).id)
    scheduler.run(4)
    down, *others = (prefix for number in range(100) if s.node_of(prefix := b"{%d}" % number) == node)
    up = next(prefix for prefix in others if s.shard_of(prefix) != s.shard_of(down))

    async def program(db):
        await _burst(call(db, up, number) for number in range(50))  # it fetches routes
        machine, shard = s.cluster.machines[node], s.shard_of(down)
        ownership = machine.process._ownership
        tablet, ownership.serve = ownership.tablet_of(shard.id, shard.epoch), lambda *_, **__: None
        machine.loop.call_soon(ownership.refuse, shard.id, "It is damaged.")
        stuck = asyncio.ensure_future(_burst(call(db, down, number) for number in range(400)))
        for after_s in (0.001, 0.3, 1):
            await asyncio.sleep(after_s)
            healthy = await _burst(call(db, up, number) for number in range(5))
            _expect_prompt(healthy, 0.3, "An unavailable shard delays calls that do not need it")
        ended = await stuck
        expect(max(each.seconds for each in ended) < TIMEOUT_S + 0.3, "A queue that stands still keeps its waiters.")
        expect(_errors(ended).keys() == {ShardUnavailable}, f"An outage has another error: {_errors(ended)}")
        del ownership.serve
        machine.loop.call_soon(ownership.serve, shard.id, shard.epoch, tablet)
        _expect_all(await _burst(call(db, down, number) for number in range(50)))

    with network.without_slow_messages():
        return _in_client(s, program, **options).end()


def _batch_in(db, prefix, number):
    return _batches(db, prefix + b"%d/" % number, 1)[0]


def _update_in(db, prefix, number):
    return db.transact(_increase, prefix + b"%d" % number)


def batches_wait_for_an_unavailable_shard():
    return _burst_for_an_unavailable_shard(_batch_in)


def batches_wait_for_an_unavailable_shard_through_a_router():
    return _burst_for_an_unavailable_shard(_batch_in, direct=False)


def puts_wait_for_an_unavailable_shard():
    return _burst_for_an_unavailable_shard(_put_in_a_burst)


def transactions_wait_for_an_unavailable_shard():
    return _burst_for_an_unavailable_shard(_update_in)


def transactions_wait_for_an_unavailable_shard_through_a_router():
    return _burst_for_an_unavailable_shard(_update_in, direct=False)


def counts_wait_for_an_unavailable_shard():
    return _burst_for_an_unavailable_shard(lambda db, prefix, number: db.count(prefix=prefix + b"%d" % number))


def burst_finds_no_router():
    s = Stage()

    async def program(db):
        errors = _errors(await _burst([*_batches(db, s.a, 100), *_updates(db, s.a, 100)]))
        expect(errors.keys() == {RouterUnavailable}, f"An outage has another error: {errors}")

    for router in ("router-1", "router-2"):
        s.faults.pause(router, TIMEOUT_S + 1)
    _in_client(s, program, is_warm=False)
    scheduler.run(3)
    return s.end()


def _burst_on_two_keys(*, every=0.0, start_s=0.001, work_s=16, share=0.8, cancel_s=None):
    """Calls for `work_s` must commit at this `share` of the peak, or in a burst all, at that of 64 callers.

    `every`: the time between two calls, in commits. `start_s`: the CPU time in which the program starts a call.
    """
    s, (callers, rounds) = Stage(), (8, 10) if every else (64, 3)

    async def read(tx):
        await tx.get(s.a)

    async def program(db):
        async def start():
            scheduler.block(start_s)
            await _within(cancel_s, db.transact(_increase, s.a, s.b))

        async def repeat():
            for _ in range(rounds):
                await db.transact(_increase, s.a, s.b)

        rate = callers * rounds / max(each.seconds for each in await _burst(repeat() for _ in range(callers)))
        calls, started_at = [start() for _ in range(int(rate * work_s))], peek()
        burst = asyncio.ensure_future(_burst(calls, every / rate))
        await asyncio.sleep(1.5 + len(calls) * start_s)
        others = await _burst([*_updates(db, s.c, 3), db.transact(read)])
        errors = _errors(await burst)
        fitting = rate * (peek() - started_at - len(calls) * start_s)
        expect(errors[None] > share * fitting, f"Losers crowd out the holder: {errors}, although {fitting:.0f} fit.")
        allowed = {None, Overloaded, TimeoutError} if every else {None}
        expect(errors.keys() <= allowed, f"Calls for a busy key fail: {errors}")
        expect(not every or errors[Overloaded], "An overload keeps a long backlog.")
        _expect_prompt(others, 0.6, "A busy key delays others")
        expect(
            0 <= int(await db.get(s.a)) - callers * rounds - errors[None] <= errors[TimeoutError],
            "The counter is wrong.",
        )

    return _in_client(s, program, send_s=2 * SEND_S).end()


def burst_on_two_keys_comes_at_once():
    return _burst_on_two_keys()


def burst_on_two_keys_takes_seconds_to_start():
    return _burst_on_two_keys(start_s=0.01)


def burst_on_two_keys_comes_at_three_times_their_rate():
    return _burst_on_two_keys(every=1 / 3, work_s=30, share=0.7)


def burst_on_two_keys_is_cancelled_after_a_second():
    return _burst_on_two_keys(every=1 / 3, work_s=30, share=0.5, cancel_s=1)


def _burst_of_transfers(function, *, calls, accounts, keys):
    """The queue of each key is short, but the keys of the calls form chains."""
    s = Stage()
    names = [(s.a, s.b, s.c)[number % 3] + b"%d" % number for number in range(accounts)]

    async def program(db):
        _expect_all(await _burst([db.transact(function, *rng.sample(names, keys)) for _ in range(calls)]))
        total = sum(int(value or 0) for value in (await db.get_many(names)).values())
        expect(total == calls * keys, "The accounts are wrong.")

    return _in_client(s, program, send_s=SEND_S).end()


async def _increase_each(tx, *keys):
    for key in keys:
        await tx.incr(key)


def burst_of_transfers_between_many_accounts():
    """Most first attempts end before they write, so their reservations are shared."""
    return _burst_of_transfers(_increase, calls=500, accounts=120, keys=2)


def burst_of_transfers_between_three_of_a_few_accounts():
    return _burst_of_transfers(_increase_each, calls=300, accounts=20, keys=3)


def burst_on_one_key_reads_inside_a_lock_of_the_program():
    """The holder of the key waits for the lock, which a call holds while its first read waits."""
    s = Stage()

    async def program(db):
        async def count(tx):
            async with lock:
                await _increase(tx, s.a)

        lock = asyncio.Lock()
        ended = await _burst(db.transact(count) for _ in range(200))
        _expect_all(ended, "The holder of a key waits behind those that wait for it")

    return _in_client(s, program, timeout=5).end()


def burst_of_slow_functions_on_one_key():
    """The few reservations that wait at the node take longer than a timeout."""
    s = Stage()

    async def count(tx):
        await _increase(tx, s.a)
        await asyncio.sleep(TIMEOUT_S / 3)

    async def program(db):
        _expect_all(await _burst(db.transact(count) for _ in range(12)))

    return _in_client(s, program).end()


def burst_on_one_key_outlasts_its_first_reservations():
    """The client then seems frozen, so the node ends its waiting reservations, and they are sent again."""
    s, calls = Stage(), 60

    async def count(tx, attempts):
        attempts.append(tx)
        await _increase(tx, s.b)
        await asyncio.sleep(0.4 if len(attempts) > 1 else 0.01)

    async def program(db):
        errors = _errors(await _burst(db.transact(count, []) for _ in range(calls)))
        expect(errors[None] > calls / 2, f"A queue that moves ends its waiters: {errors}")

    with network.without_slow_messages():
        return _in_client(s, program).end()


def _burst_waits_for_held_keys(write, times=1, **options):
    """Another client holds 60 keys in one slow transaction. `write` gets two, of which the last is always the same."""
    s = Stage()
    keys = [s.a + b"%d" % number for number in range(60)]

    async def program(db):
        async def hold(tx):
            await _increase(tx, *keys)
            if is_first.pop():
                await asyncio.sleep(0.9)  # so its reservation is long
                await asyncio.create_task(other.put(keys[0], "1"), context=Context())
            else:
                is_held.set()
                await asyncio.sleep(1.2)

        async with AsyncClient(ROUTERS) as other:
            is_first, is_held = [False, False, True], asyncio.Event()
            holder = asyncio.ensure_future(other.transact(hold))
            await is_held.wait()
            burst = asyncio.ensure_future(_burst(write(db, key, keys[0]) for key in times * keys))
            await asyncio.sleep(0.05)
            free = await _burst(write(db, s.a + b"free%d" % number, s.a + b"first%d" % number) for number in range(3))
            _expect_all([*await burst, *free])
            _expect_prompt(free, 0.7, "Busy keys delay others")
            await holder

    with network.without_slow_messages():
        return _in_client(s, program, timeout=5, **options).end()


def burst_of_transfers_needs_a_key_that_another_program_holds():
    s, timeout_s = Stage(), 0.5
    keys = [s.b + b"%d" % number for number in range(20)]

    async def program(db):
        async def hold(tx):
            await _increase(tx, s.a)
            if is_first.pop():
                await asyncio.sleep(1)  # so its reservation is long
                await asyncio.create_task(other.put(s.a, "1"), context=Context())
            else:
                is_held.set()
                await asyncio.sleep(1.9)

        async with AsyncClient(ROUTERS) as other:
            is_first, is_held = [False, False, True], asyncio.Event()
            holder = asyncio.ensure_future(other.transact(hold))
            await is_held.wait()
            ended = await _burst(db.transact(_increase_each, key, s.a, timeout=timeout_s) for key in 5 * keys)
            longest_s = max(each.seconds for each in ended)
            expect(longest_s < 3 * timeout_s, f"A burst waits for a held key for {longest_s:.1f} s.")
            expect(_errors(ended).keys() == {TransactionConflict}, f"A held key has another error: {_errors(ended)}")
            await holder

    with network.without_slow_messages():
        return _in_client(s, program).end()


def commits_wait_for_many_different_keys():
    async def overwrite(tx, key):
        tx.put(key, "x")

    return _burst_waits_for_held_keys(lambda db, key, _: db.transact(overwrite, key))


def batches_wait_for_many_different_keys():
    return _burst_waits_for_held_keys(lambda db, key, _: db.put_many({key: "1", key + b"+": ""}))


def batches_wait_for_many_different_keys_through_a_router():
    return _burst_waits_for_held_keys(lambda db, key, _: db.put_many({key: "1", key + b"+": ""}), direct=False)


def batches_wait_for_one_key():
    """They are too many to be refused one by one."""
    return _burst_waits_for_held_keys(lambda db, key, same: db.put_many({same: "1", key + b"+": ""}), times=25)


def _burst_of_blind_commits(keys_of, count=300, **options):
    s = Stage(sync_s=0.005)

    async def overwrite(tx, number):
        tx.put_many(dict.fromkeys(keys_of(s, number), "x"))

    async def program(db):
        calls = [db.transact(overwrite, number) for number in range(count)]
        blind = asyncio.ensure_future(_burst(calls))
        await asyncio.sleep(1)
        others = await _burst(db.transact(_increase, s.a + b"%d" % number, s.b + b"-%d" % number) for number in (0, 1))
        expect(all(not each.error and each.seconds < 0.6 for each in others), f"A busy key delays others: {others}")
        expect(not blind.done(), "The burst is too small.")
        errors = _errors(await blind)
        expect(errors.keys() == {None}, "A burst that fits into its timeouts fails.")

    return _in_client(s, program, **options or {"timeout": 10}).end()


def burst_of_blind_commits_on_one_key_delays_no_other():
    return _burst_of_blind_commits(lambda s, number: [s.a, s.b])


def large_burst_of_blind_commits_on_one_key_delays_no_other():
    """It is larger than a window becomes."""
    return _burst_of_blind_commits(lambda s, number: [s.a, s.b], 600, timeout=5)


def burst_of_commits_that_share_their_second_key_delays_no_other():
    return _burst_of_blind_commits(lambda s, number: [s.a + b"/%d" % number, s.a + b"last", s.b + b"/%d" % number])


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

        errors = _errors(await _burst(db.transact(step, True) for _ in range(100)))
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

        errors = _errors(await _burst(db.transact(step, True) for _ in range(60)))
        expect(errors.keys() == {None}, f"The holder of a key waits behind those that wait for it: {errors}")

    return _in_client(s, program, timeout=5).end()


def hurried_readers_of_a_busy_key_share_a_function_with_its_writers():
    s = Stage()

    async def step(tx, is_writer):
        await (_increase(tx, s.a) if is_writer else tx.get(s.a))

    async def program(db):
        calls = [db.transact(step, True) for _ in range(400)]
        writers = asyncio.ensure_future(_burst(calls))
        await asyncio.sleep(0.7)
        errors = _errors(await _burst((db.transact(step, False, timeout=0.5) for _ in range(20)), 0.01))
        expect(errors.keys() == {None}, f"Calls that only read a busy key fail: {errors}")
        expect(not writers.done(), "The burst is too small.")
        await writers

    return _in_client(s, program, send_s=SEND_S, timeout=5).end()


def job_keeps_its_lease_beside_a_burst():
    """It is taken, renewed and finished while a burst waits for longer than its lease."""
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
        reads = [db.get_many([prefix + b"%d" % number, prefix]) for number in range(3000)]
        burst = asyncio.ensure_future(_burst([*reads, *_batches(db, prefix, 3000)]))
        ended = await _end_of(work(), after_s=0.1)
        expect(ended.error is None and not burst.done(), f"A job waits until its lease has ended: {ended}")
        await burst

    return _in_client(s, program, send_s=SEND_S).end()
