"""Reads that need no check, because they were the same at the moment of their attempt (T38)."""

import asyncio
from contextlib import suppress
from itertools import product

from shardkv import AsyncClient, TransactionConflict
from shardkv.wire.frames import WANT_NO_VALUES
from shardkv.wire.transactions import ClaimRequest
from tests.simulation.scenarios.early_commits import _delay_prepare
from tests.simulation.stage import DELETION, Stage, put
from tests.simulation.story import expect
from tests.simulation.world import network
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import Loop, rng, run

MIXED = "A run sees a state that never existed"


def _any_stage():
    return Stage(rng.choice([1, 3]), partition=rng.choice(["hash", "range"]))


def _start(program):
    """Start a program with a client of its own. Returns its task."""

    async def with_client():
        async with AsyncClient(ROUTERS, timeout=30, direct=rng.random() < 0.7) as db:
            await program(db)

    return Loop(f"caller-{rng.getrandbits(32)}").create_task(with_client())


def _finish(s, *tasks):
    s.story.wait(lambda: all(task.done() for task in tasks), 120)
    for task in tasks:
        task.result()


async def _rows(tx, prefix):
    return {key: value async for key, value in tx.scan(prefix=prefix)}


def unchanged_ranges_and_absent_keys_need_no_check():
    s = _any_stage()

    async def function(tx):
        await _rows(tx, s.a)
        await tx.get_many([s.b + b"absent", s.c + b"warm"])
        await _rows(tx, s.b)
        await _rows(tx, b"")

    async def program(db):
        send, checks = db._send, []

        async def send_and_note(request, timeout_s):
            if isinstance(request, ClaimRequest) or getattr(request, "want", 0) & WANT_NO_VALUES:
                checks.append(request)
            return await send(request, timeout_s)

        await db.transact(function)
        await db.delete(s.a + b"gone")  # after its marks, but before its first read
        db._send = send_and_note
        await db.transact(function)
        expect(not checks, "Unchanged reads are checked again.")

    _finish(s, _start(program))
    return s.end()


def _read_around(s, flag, key, start, change):
    """Read `flag`, call `change`, and read `key`, by a get or a scan from `start`. Expects equal values."""
    steps = []

    async def function(tx):
        first = await tx.get(flag)
        steps.append("read")
        while "changed" not in steps:
            await asyncio.sleep(0.02)
        if start is None:
            second = await tx.get(key)
        else:
            second = {key: value async for key, value in tx.scan(start, s.c + b"~")}.get(key)
        expect(first == second, f"{MIXED}: {first} and {second}.")

    async def program(db):
        await db.transact(lambda tx: tx.get_many([s.a, s.b, s.c]))  # for their marks
        await db.transact(function)

    task = _start(program)
    s.story.wait(lambda: steps)
    change()
    steps.append("changed")
    _finish(s, task)


def key_vanishes_between_two_reads():
    """It is deleted or expires, in a memtable or a table, and a compaction may remove its last trace."""
    s = _any_stage()
    flag, key = s.a + b"flag", s.c + b"key"
    assert s.db.commit({s.b + b"warm": DELETION, s.c + b"warm": DELETION}).succeeds  # so that its pages are empty
    for expires, compacts, start in product([False, True], ["never", "before", "after"], [None, s.b]):

        def change(expires=expires, compacts=compacts):
            assert s.db.commit(dict.fromkeys([flag] if expires else [flag, key], DELETION)).succeeds
            run(1.5 if expires else 0.1)
            if compacts == "after":
                s.admin.compact()

        s.admin.compact()
        assert s.db.commit({flag: put(b"1"), key: put(b"1", 1500 * expires)}).succeeds
        s.expect_no_locks()
        if compacts == "before":
            s.admin.compact()
        _read_around(s, flag, key, start, change)
    return s.end()


def parallel_reads_show_one_state():
    """One writer goes through known states. All that a run has read so far must fit one of them."""
    s = _any_stage()
    keys = [prefix + b"r%d" % number for prefix in (s.a, s.b, s.c) for number in range(3)]
    states, acknowledged, last = [{}], [0], 80

    async def write(db):
        for number in range(1, last + 1):
            changes = {key: rng.choice([None, b"%d" % number]) for key in rng.sample(keys, rng.choice([1, 2, 3]))}
            states.append(states[-1] | changes)
            async with db.batch(atomic=True) as batch:
                for key, value in changes.items():
                    batch.put(key, value) if value else batch.delete(key)
            acknowledged[0] = number
            await asyncio.sleep(rng.choice([0, 0.002, 0.01]))

    async def read(tx, seen, first):
        await asyncio.sleep(rng.choice([0, 0, 0.001, 0.005]))
        with suppress(TransactionConflict):
            if rng.random() < 0.5:
                seen += (await tx.get_many(rng.sample(keys, rng.choice([1, 1, 3])))).items()
            else:
                prefix = rng.choice([s.a, s.a, s.b, b""])
                rows = await _rows(tx, prefix)
                seen += [(key, rows.get(key)) for key in keys if key.startswith(prefix)]
        expect(any(all(state.get(key) == value for key, value in seen) for state in states[first:]), f"{MIXED}.")

    async def function(tx, first):
        seen = []
        for _ in range(3):
            await asyncio.gather(*(read(tx, seen, first) for _ in range(rng.choice([1, 1, 3]))))

    async def audit(db):
        while acknowledged[0] < last:
            await db.transact(function, acknowledged[0])

    async def audit_with_late_answers(db):
        async def send_slowly(request, timeout_s):
            answer = await send(request, timeout_s)
            await asyncio.sleep(rng.choice([0, 0, 0, 0.03]))
            return answer

        send, db._send = db._send, send_slowly
        await asyncio.gather(audit(db), audit(db), audit(db))

    _finish(s, _start(write), _start(audit_with_late_answers))
    return s.end()


def first_read_ignores_a_later_lock():
    """While it waits for one key, another is locked by a commit whose effects a third one already shows."""
    s = Stage()
    awaited, passed, later = keys = [s.b + b"r" + name for name in (b"awaited", b"passed", b"later")]
    for value, read in (b"1", lambda tx: tx.get_many(keys)), (b"2", lambda tx: _rows(tx, s.b + b"r")):

        async def function(tx, read=read):
            rows = await read(tx)
            expect(rows.get(passed) == rows.get(later), f"{MIXED}: {rows}.")

        s.pause_before_commit(0.6, {s.c: put(value), awaited: put(value)}, home=s.c)
        task = _start(lambda db, function=function: db.transact(function))
        run(0.2)
        s.commit_without_finish(1.2, {s.a: put(value), passed: put(value)})
        s.db.put(later, value)
        _finish(s, task)
        s.expect_no_locks(10)
    return s.end()


def answer_arrives_after_a_later_check():
    """Its row is older than the marks of that check, but was outdated by then."""
    s = Stage()

    async def program(db):
        send, is_answered, is_checked = db._send, asyncio.Event(), asyncio.Event()

        async def send_late(request, timeout_s):
            answer = await send(request, timeout_s)
            if getattr(request, "keys", None) == [s.b]:
                is_answered.set()
                await is_checked.wait()
            return answer

        async def function(tx):
            late = asyncio.create_task(tx.get(s.b))
            if not is_checked.is_set():
                await is_answered.wait()
                sent = s.db.commit({s.b: put(b"2"), s.b + b"twin": put(b"2")})
                while not sent.is_done:
                    await asyncio.sleep(0.01)
            twin = await tx.get(s.b + b"twin")
            is_checked.set()
            expect(await late == twin, f"{MIXED}.")

        await db.put_many({s.b: b"1", s.b + b"twin": b"1"})
        db._send = send_late
        await db.transact(function)

    _finish(s, _start(program))
    return s.end()


@network.without_slow_messages()  # the compaction and the read must come before the delayed PREPARE
def overdue_row_is_compacted():
    """A lock keeps a lease alive, of which the shard has no trace left when a reader takes its marks."""
    s = Stage()
    lease, work, steps = s.b + b"lease", s.c + b"work", []

    async def until(step):
        while step not in steps:
            await asyncio.sleep(0.005)

    async def function(tx):
        done = await tx.get(work)
        steps.append("read")
        await until("committed")
        held = await tx.get(lease)
        expect(done or held, f"{MIXED}: the lease is over, and the work that was done under it is missing.")

    async def program(db):
        await db.get_many([s.a, s.b, s.c])
        await until("compacted")
        await db.transact(lambda tx: tx.get(s.b + b"warm"))
        await db.transact(function)

    task = _start(program)
    run(0.5)
    version = s.db.put(lease, b"held", 100)
    _delay_prepare(s, s.c, 0.9)
    sent = s.db.commit({s.a: put(b"1"), work: put(b"done")}, {lease: version})
    run(0.15)
    s.admin.compact()
    steps.append("compacted")
    s.story.wait(lambda: "read" in steps)
    assert not sent.is_done and sent.succeeds
    steps.append("committed")
    _finish(s, task)
    return s.end()
