"""Shards that are only read store nothing (T39, T40), and additions share a lock (T41)."""

import asyncio

from shardkv import AsyncClient
from shardkv.base.units import MOST
from shardkv.errors import InvalidNumber
from shardkv.wire.checks import INCR
from shardkv.wire.frames import KEEP_TTL, WANT_TTLS, Read
from tests.simulation.scenarios.commits import ADD, _stuck_on_full_disks
from tests.simulation.stage import DELETION, Stage, put
from tests.simulation.story import expect
from tests.simulation.world import network
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import Loop, rng, run

PASSED = "A read passes a commit whose reads are no longer locked"


def _groups_at(s, key):
    return s.cluster.machines[s.node_of(key)].process._committer.groups


def _run_callers(s, call, arguments):
    async def program():
        async with AsyncClient(ROUTERS, timeout=30) as db:
            await asyncio.gather(*(call(db, each) for each in arguments))

    task = Loop("callers").create_task(program())
    s.story.wait(task.done, 120)
    task.result()


def _shows_old_value(read):
    return read.is_done and read.succeeds and read.result.values[0] is None


# T39


def shards_that_are_only_read_store_nothing():
    s = Stage(rng.choice([1, 3]))
    versions = {key: s.db.put(key, b"price") for key in (s.b, s.c)}
    before = _groups_at(s, s.b), _groups_at(s, s.c)
    assert s.db.commit({s.a: ADD}, versions).succeeds
    assert s.db.commit({s.a: ADD}, {s.b + b"absent": 0}, [(s.b + b"r", s.b + b"s")]).succeeds
    run(1)
    expect((_groups_at(s, s.b), _groups_at(s, s.c)) == before, "A shard that was only read writes.")
    return s.end()


def writers_of_one_shard_read_the_others():
    """Each commit writes the highest number of all shards plus one, so write skew repeats a number."""
    s = Stage(rng.choice([1, 3]))
    keys, numbers = [s.a, s.b, s.c], []

    async def draw(tx, key, adds):
        number = 1 + max(int(value or 0) for value in (await tx.get_many(keys)).values())
        tx.put(key, str(number))
        if adds:
            await add(tx)
        return number

    async def add(tx):
        tx.add(s.a + b"total")
        tx.put(rng.choice([s.a, s.b]) + rng.randbytes(4), b"")

    async def call(db, key):
        for turn in range(20):
            numbers.append(await db.transact(draw, key, turn % 4 == 0))
            await asyncio.gather(db.transact(add), db.transact(add), db.incr(s.a + b"total"))

    _run_callers(s, call, keys)
    expect(sorted(numbers) == [*range(1, 61)], "Two commits have drawn the same number.")
    s.expect_values({s.a + b"total": b"195"}, "An addition is lost")
    return s.end()


def _delay_prepare(s, key, seconds):
    """The next PREPARE reaches the node of a key late, and other requests overtake it."""
    participants = s.cluster.machines[s.node_of(key)].process._transactions._participants
    lock = participants._locker.lock_to_commit

    async def lock_late(*arguments, **options):
        participants._locker.lock_to_commit = lock
        await asyncio.sleep(seconds)
        return await lock(*arguments, **options)

    participants._locker.lock_to_commit = lock_late


def key_moves_between_the_checks_of_two_nodes():
    """One of the two keys exists at any time."""
    s = Stage()
    s.db.put(s.c, b"token")
    _delay_prepare(s, s.c, 0.5)
    sent = s.db.commit({s.a: put(b"both are absent")}, {s.b: 0, s.c: 0})
    run(0.1)
    s.db.commit({s.b: put(b"token"), s.c: DELETION}).wait()
    expect(not sent.succeeds, "A commit relies on a state that never existed.")
    return s.end()


def read_shard_checks_before_a_written_one_is_locked():
    s = Stage()
    version = s.db.put(s.b, b"old")
    _delay_prepare(s, s.c, 0.5)
    sent = s.db.commit({s.a: put(b"1"), s.c: put(b"1")}, {s.b: version})
    run(0.1)
    s.db.put(s.b, b"new")
    expect(s.db.get(s.c) == b"1" or not sent.succeeds, f"{PASSED}.")
    return s.end()


def read_shard_loses_its_power_after_the_commit():
    s = Stage(durability="os")
    assert s.db.commit({s.a: put(b"1")}, {s.b: s.db.put(s.b, b"1")}).succeeds
    s.faults.kill(s.node_of(s.b), 0.5)
    s.cluster.machines[s.node_of(s.b)].disk.settle(keep=0)
    s.expect_values({s.a: b"1", s.b: b"1"}, "A commit outlives the row that it has read")
    return s.end()


# T40


def _expect_only_its_keys_blocked(s, reads):
    make_room = _stuck_on_full_disks(s, reads, changed={s.a: put(b"1")})
    own, beside = s.db.read(s.a), s.db.read(s.a + b"warm")
    run(0.5)
    expect(not _shows_old_value(own), f"{PASSED}.")
    expect(beside.is_done and beside.succeeds, "A stuck commit blocks other keys.")
    make_room()
    s.expect_no_locks(20)
    return s.end()


def early_commit_is_stuck_on_full_disks():
    s = Stage(3)
    return _expect_only_its_keys_blocked(s, {s.b: s.db.put(s.b, b"old")})


def early_commit_with_one_stored_participant_is_stuck():
    s = Stage(3)
    return _expect_only_its_keys_blocked(s, {s.b: s.db.put(s.b, b"old"), s.c: s.db.put(s.c, b"lease", 600_000)})


def disk_turns_read_only_under_an_early_commit():
    """Its write may be in the log, and return at the next start."""
    s = Stage()
    reads, machine = {s.b: s.db.put(s.b, b"old")}, s.cluster.machines[s.node_of(s.a)]
    machine.disk.fails = lambda operation, path: True
    machine.process._vfs.takes_writes = lambda path: machine.disk.fails is None
    for key in s.a, s.a + b"warm":
        s.db.commit({key: put(b"new")}, reads).wait()
    own = s.db.read(s.a)
    run(0.5)
    expect(not _shows_old_value(own), f"{PASSED}.")
    s.expect_values({s.a + b"warm": b""}, "A commit that was never logged blocks its keys")
    machine.disk.fails = None
    s.expect_no_locks(20)
    return s.end()


def period_ends_while_an_early_commit_is_synced():
    s = Stage()
    version = s.db.put(s.b, b"old")
    s.faults.hung_disk(s.node_of(s.a), 1)
    sent = s.db.commit({s.a: put(b"1")}, {s.b: version})
    run(0.05)
    s.raise_epoch(s.a)
    s.db.put(s.b, b"new")
    run(0.2)
    expect(s.db.get(s.a) == b"1" or not sent.succeeds, f"{PASSED}.")
    return s.end()


# T41


def callers_add_to_one_counter():
    """It has the highest key, and is named as the home."""
    s = Stage(rng.choice([1, 3]), sync_s=0.01)
    runs, before = [], _groups_at(s, s.c)

    async def ship(tx, order):
        runs.append(order)
        tx.put(s.a + order, b"sent")
        tx.add(s.c, ttl_if_new=600, home=True)

    async def call(db, caller):
        for number in range(4):
            await db.transact(ship, b"%d:%d" % (caller, number))

    _run_callers(s, call, range(16))
    s.expect_values({s.c: b"64"}, "An addition is lost")
    expect(len(runs) == 64, "Additions conflict.")
    expect(_groups_at(s, s.c) - before < 48, "Additions take turns.")
    expect(s.db.send(Read(0, 0, 0, None, [s.c], want=WANT_TTLS)).wait().ttls[0], "The counter has lost its TTL.")
    return s.end()


def addition_is_overtaken():
    """Meanwhile, its counter is created, or reaches the highest number."""
    s = Stage()
    _delay_prepare(s, s.b, 0.6)
    slow = s.db.commit({s.a: ADD, s.b: ADD})
    run(0.3)
    assert s.db.commit({s.a: ADD}).succeeds and slow.succeeds
    s.expect_values({s.a: b"2"}, "An addition is lost")
    _delay_prepare(s, s.b, 0.3)
    slow = s.db.commit({s.a: ADD, s.b: ADD})
    run(0.1)
    assert s.db.commit({s.a: (INCR, b"%d" % (MOST - 2), KEEP_TTL)}).succeeds
    expect(isinstance(slow.wait(), InvalidNumber), "A sum leaves its range.")
    s.expect_values({s.a: b"%d" % MOST, s.b: b"1"})
    return s.end()


@network.without_slow_messages()
def addition_follows_an_early_commit():
    """Or one that would be early, if it did not share its lock."""
    s = Stage()
    for has_company in False, True:
        s.db.put(s.a, b"0")
        reads = {key: s.db.put(key, b"old") for key in (s.b, s.c)}
        if has_company:
            _delay_prepare(s, s.b, 0.2)
            s.db.commit({s.a: ADD, s.b + b"other": ADD})
            run(0.05)
        _delay_prepare(s, s.c, 0.6)
        first = s.db.commit({s.a: ADD}, reads)
        run(0.1)
        s.db.put(s.b, b"new")
        second = s.db.commit({s.a: ADD})
        expect(first.wait().versions < second.wait().versions, "An addition overtakes a commit that is before it.")
        s.expect_values({s.a: b"%d" % (2 + has_company)}, "An addition is lost")
    return s.end()


def counter_expires_with_a_read_row():
    s = Stage()
    session, hits = s.a + b"session", s.a + b"hits"
    version = s.db.commit({session: put(b"", 200), hits: put(b"10", 200)}).wait().versions
    _delay_prepare(s, s.b, 0.4)
    s.db.commit({hits: ADD, s.b: put(b"1")}, {session: version}).wait()
    found = s.db.send(Read(0, 0, 0, None, [hits], want=WANT_TTLS)).wait()
    expect(found.values == [None], f"The counter is back: {found.values}, TTL {found.ttls}.")
    return s.end()


def callers_add_to_two_counters():
    s = Stage(sync_s=0.002)
    runs = []

    async def add(tx):
        runs.append(1)
        tx.add(s.a)
        tx.add(s.b)

    async def call(db, caller):
        for _ in range(10):
            await db.transact(add)

    _run_callers(s, call, range(8))
    s.expect_values({s.a: b"80", s.b: b"80"})
    expect(len(runs) == 80, "Additions conflict.")
    return s.end()


def resent_addition_meets_its_first_copy():
    s = Stage(sync_s=0.05)
    session, changed = rng.randbytes(16), {s.a: ADD, s.b: put(b"sent")}
    first = s.db.commit(changed, session=session)
    run(0.01)
    again = s.db.commit(changed, session=session, again=True)
    expect(again.succeeds, f"A commit conflicts with itself: {first.wait()!r}, {again.result!r}, {s.db.get(s.a)}.")
    return s.end()
