"""Rows expire under a claim, and attempts read from reservations and snapshots (T3, T22 to T26)."""

import asyncio

from shardkv import AsyncClient, Client, WriteBatch
from shardkv.errors import ConditionFailed, TransactionConflict
from shardkv.transactions.read_watermarks import OldKeys
from shardkv.transactions.reads import AttemptReads
from shardkv.wire.checks import CHECK, INCR, PUT
from shardkv.wire.frames import Write
from shardkv.wire.messages import Count, Op, ScanRequest
from shardkv.wire.snapshot import OpenSnapshot
from shardkv.wire.transactions import ClaimedRows, ClaimKind, ClaimRequest, Release
from tests.simulation.stage import Stage, put
from tests.simulation.story import FOREVER_S, expect
from tests.simulation.world import network, scheduler
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.redis_connection import RedisConnection
from tests.simulation.world.scheduler import peek, rng, run

EXPIRED = "A row reads as expired before its holder commits"


class _Reservation:
    """Of keys and ranges that are only read."""

    def __init__(self, s, keys, ranges=(), *, lease_ms=2000, age_ms=0):
        self._s, self.owner = s, rng.randbytes(24)
        self._keys, self._ranges, self._lease_ms = [*keys], [*ranges], lease_ms
        request = ClaimRequest(ClaimKind.RESERVATION, self.owner, self._keys, [], [], self._ranges, lease_ms)
        request.age_ms = age_ms
        self.sent = s.db.call(Op.CLAIM, request)

    def send_read(self):
        request = ClaimRequest(ClaimKind.READ, self.owner, self._keys, [], [], self._ranges, self._lease_ms)
        [request.tickets] = self.sent.wait()
        request.value_bytes = 1000
        return self._s.db.call(Op.CLAIM, request)

    def read(self):
        """Return the version of each row, or None if the reservation has ended."""
        rows = ClaimedRows(*self.send_read().wait())
        return dict(zip(rows.keys, rows.versions, strict=True)) if rows.is_held else None

    def release(self):
        self._s.db.call(Op.RELEASE, Release(self.owner, [])).wait()


def _range_of(key):
    return key, key + b"\0"


def _overdue_under_a_reservation(s, key):
    """The row is reserved through a range, so that no rule for its key keeps other claims away."""
    s.db.put(key, b"5", 300)
    holder = _Reservation(s, [], [_range_of(key)])
    reads = holder.read()
    run(0.4)
    return holder, reads


def reserved_row_outlives_its_ttl():
    s = Stage()
    holder, reads = _overdue_under_a_reservation(s, s.b)
    start, stop = _range_of(s.b)
    if_absent = Write(0, 0, 0, None, None, 0, bytes((PUT, CHECK)), [b"x" + s.b, s.b], [b"", b""], expected=[None, 0])
    waiting = {
        "get": s.db.read(s.b),
        "scan": s.db.call(Op.SCAN, ScanRequest(start, stop, False, True, 9, 99, None)),
        "count": s.db.call(Op.COUNT, Count(start, stop)),
        "condition": s.db.send(if_absent),
    }
    run(0.1)
    for name, sent in waiting.items():
        expect(not sent.is_done, f"{EXPIRED}, in a {name}.")
    commit = s.db.commit({s.a: put(b"guarded"), s.b: (INCR, b"1", 60_000)}, reads, owner=holder.owner)
    expect(commit.succeeds, f"An expiry is a conflict: {commit.result!r}")
    expect(waiting["get"].wait().values == [b"6"], f"A counter restarts: {waiting['get'].result}")
    expect(isinstance(waiting["condition"].wait(), ConditionFailed), "An outdated condition holds.")
    return s.end()


def other_transactions_meet_an_overdue_row():
    s = Stage()
    holder, reads = _overdue_under_a_reservation(s, s.b)
    blind = {s.a: put(b"")}
    for sent in (
        s.db.commit(blind, {s.b: 0}),
        s.db.commit(blind, {}, [_range_of(s.b)]),
        s.db.commit({s.c: put(b"")}, reads),
    ):
        expect(isinstance(sent.wait(), TransactionConflict), f"{EXPIRED}, in a commit: {sent.result!r}.")
    later = _Reservation(s, [s.b])
    read = later.send_read()
    run(0.1)
    expect(not read.is_done, f"{EXPIRED}, in a reservation.")
    holder.release()
    expect(isinstance(read.wait(), TransactionConflict), "A reservation shows two moments after a wait.")
    return s.end()


def overdue_row_meets_an_earlier_call_and_a_barrier():
    s = Stage()
    holder, reads = _overdue_under_a_reservation(s, s.b)
    earlier, started = _Reservation(s, [s.b], age_ms=3000), peek()
    expect(earlier.send_read().succeeds and peek() - started < 0.5, "An earlier call waits for a later one.")
    expect(not s.db.commit({s.a: put(b"")}, reads, owner=holder.owner).succeeds, f"{EXPIRED}, in a reservation.")
    earlier.release()
    holder, reads = _overdue_under_a_reservation(s, s.b)
    assert s.db.call(Op.OPEN_SNAPSHOT, OpenSnapshot(b"", None, 100)).succeeds
    expect(not s.db.commit({s.a: put(b"")}, reads, owner=holder.owner).succeeds, f"{EXPIRED}, in a snapshot.")
    holder.release()
    return s.end()


def overdue_part_is_served_again_after_a_restart():
    s = Stage()
    sent = s.pause_before_commit(2.5, {s.a: put(b"guarded")}, {s.b: s.db.put(s.b, b"holder", 300)})
    s.faults.kill(s.node_of(s.b), 0.4)
    run(1.2)
    read = s.db.read(s.b)
    run(1)
    expect(not read.is_done, f"{EXPIRED}, after a restart.")
    sent.wait()
    return s.end()


def far_off_ttl_delays_no_reader():
    s = Stage()
    version = s.db.put(s.b, b"session", 3_600_000)
    sent = s.pause_before_commit(0.9, {s.a: put(b"guarded")}, {s.b: version})
    started = peek()
    assert s.db.get(s.b) == b"session" and s.db.call(Op.COUNT, Count(s.b, s.b + b"\0")).succeeds
    assert s.db.commit({s.c: put(b"")}, {s.b: version}).succeeds
    expect(peek() - started < 0.4 and sent.succeeds, "A reader waits for a row that is far from its expiry.")
    return s.end()


@network.without_slow_messages()
def reservation_ends_before_its_rows_are_read():
    s = Stage()
    s.db.put(s.a, b"1"), s.db.put(s.b, b"1")
    brief = _Reservation(s, [s.a, s.b], lease_ms=200)
    brief.sent.wait()
    run(0.15)
    expect(brief.read() is not None, "A reservation that is held returns no rows.")
    run(0.1)
    expect(brief.read() is not None, "The read of a reservation does not restart its lease.")
    run(0.12)
    expect(brief.read() is None, "A reservation that has run out returns rows, or is renewed twice.")
    s.db.put(s.b, b"1", 400)
    slow = _Reservation(s, [s.a, s.b], lease_ms=200)
    slow.sent.wait()
    leases = s.cluster.machines[s.node_of(s.b)].process._transactions._leased._held.values()
    for lease in leases:  # as on a node whose timers are late
        lease.timer.cancel()
    s.faults.pause(s.node_of(s.b), 0.6)
    expect(slow.read() is None, "Rows of two moments are returned as one.")
    slow.release()
    return s.end()


def deposed_primary_returns_no_reserved_rows():
    s = Stage(3)
    s.db.put(s.b, b"old")
    old, reservation = s.node_of(s.b), _Reservation(s, [s.b])
    reservation.sent.wait()
    followers = [name for name in s.cluster.nodes if name != old]
    s.faults.cut_links([(old, other)[::way] for other in followers for way in (1, -1)], FOREVER_S)
    read = reservation.send_read()
    run(0.3)
    expect(not read.is_done, "Reserved rows are returned without the followers.")
    s.faults.heal()
    read.wait(), reservation.release()
    return s.end()


# Whole calls


def _run_all(story, calls, seconds=30):
    """Run each of `calls` with one client, in a task of its own. Returns their results."""
    results = []

    async def program():
        async with AsyncClient(ROUTERS) as db:
            results.extend(await asyncio.gather(*(call(db) for call in calls), return_exceptions=True))

    scheduler.Loop("program").create_task(program())
    story.wait(lambda: results, seconds)
    errors = [each for each in results if isinstance(each, Exception)]
    expect(not errors, f"A call fails while keys expire: {errors[:1]}")
    return results


def _expiring_keys(count, seconds):
    """Store keys that expire one after another, from the first on."""
    keys = [b"hold:%04d" % number for number in range(count)]
    with Client(ROUTERS) as db:
        db.batch_put(keys, [b"1"] * count, ttl=[seconds * (number + 1) / count for number in range(count)])
    return keys


def functions_count_keys_that_expire():
    s, attempts = Stage(), []
    _expiring_keys(600, 6)

    async def book(tx, number):
        attempts.append(number)
        held = await tx.count(prefix="hold:")
        await asyncio.sleep(0.1)
        expect(held == len([row async for row in tx.scan(prefix="hold:", reverse=True)]), "A count changes.")
        tx.put(f"booked:{number}", str(held))

    async def scan(db):
        return [len([row async for row in db.scan(prefix="hold:")]) for _ in range(5)]

    _run_all(s.story, [scan, *(lambda db, number=number: db.transact(book, number) for number in range(12))])
    expect(len(attempts) <= 3 * 12, f"Calls that keep the same rows alive do not take turns: {len(attempts)} attempts.")
    return s.end()


def callers_take_the_head_of_an_expiring_queue():
    """Each head expires within 5 ms, which is less than a commit takes."""
    s = Stage()
    _expiring_keys(1600, 8)

    async def take(tx):
        [key] = [key async for key, _ in tx.scan(prefix="hold:", limit=1)]
        await asyncio.sleep(0.01)
        tx.delete(key)
        return key

    taken = _run_all(s.story, [lambda db: db.transact(take, timeout=4)] * 24)
    expect(len({*taken}) == 24, "Two callers take the same entry.")
    return s.end()


def _check_every_read():
    """As in shards where rows keep expiring, so that no read is old (T38)."""
    OldKeys.cover = lambda self, footprint: False


def function_reads_expiring_keys_one_by_one():
    _check_every_read()
    s, attempts = Stage(), []
    keys = _expiring_keys(100, 6)

    async def add_up(tx):
        attempts.append(True)
        await tx.get_many(keys[:16])
        total = 0
        for key in keys:
            total += int(await tx.get(key, 0))
            await asyncio.sleep(0.012)
        tx.put("total", str(total))

    _run_all(s.story, [lambda db: db.transact(add_up)])
    expect(len(attempts) <= 5, f"A call needs {len(attempts)} attempts to find its keys.")
    return s.end()


def function_outlasts_its_reservation():
    """The second attempt reads one account after a transfer, and then the other from its reservation."""
    s, attempts = Stage(), []

    def transfer():
        batch = WriteBatch()
        batch.put(s.a, str(10 - len(attempts))), batch.put(s.b, str(len(attempts)))
        mover.write(batch, atomic=True)

    def audit(tx):
        attempts.append(True)
        if len(attempts) == 1:
            tx.put(s.c, tx.get(s.a))
        if len(attempts) <= 2:
            transfer()
        if len(attempts) >= 2:
            total = int(tx.get(s.b)) + int(tx.get(s.a))
            expect(total == 10, f"The total is {total}.")

    with Client(ROUTERS) as db, Client(ROUTERS) as mover:
        transfer()
        db.transact(audit)
    return s.end()


def long_function_meets_transfers():
    """The total of all accounts is constant. A transfer comes just before the snapshot, or after it."""
    _check_every_read()
    s, checked = Stage(), []
    keys = [b"account:%03d" % number for number in range(300)]
    check, pin, disturbed = AttemptReads._check, AttemptReads.pin, []

    def transfer():
        batch = WriteBatch()
        disturbed.append(True)
        batch.put(keys[0], str(10 - len(disturbed))), batch.put(keys[-1], str(10 + len(disturbed)))
        mover.write(batch, atomic=True)

    def counted_check(self, footprint, omitted):
        checked.append(len(footprint.versions))
        return check(self, footprint, omitted)

    def pin_after_a_transfer(self, footprint):
        if not disturbed:
            transfer()
        return pin(self, footprint)

    def audit(tx):
        total = sum(int(tx.get(key)) for key in keys[:200])
        if is_late and len(disturbed) == 1:
            transfer()
        total += sum(int(value) for _, value in tx.scan(keys[200], b"account;"))
        expect(total == 3000, f"The total is {total}.")

    AttemptReads._check, AttemptReads.pin = counted_check, pin_after_a_transfer
    with Client(ROUTERS) as mover:
        mover.put_many(dict.fromkeys(keys, "10"))
        for is_late in (False, True):  # noqa: B007 - `audit` reads it
            checked.clear()
            with Client(ROUTERS, timeout=30) as db:
                db.transact(audit)
        expect(sum(checked) < 10_000, f"The checks cover {sum(checked)} keys, which is quadratic.")
    return s.end()


def old_keys_are_read_in_one_round():
    """By a client, and by a router for Redis. Keys that were written since the last read take two rounds."""
    s = Stage(replicas=3)
    keys = [s.a + b"old", s.b + b"old"]

    def reads_on_nodes():
        return sum(s.cluster.machines[name].process._service.counts["read"] for name in s.cluster.nodes)

    async def expect_rounds(who, read, rounds):
        before = reads_on_nodes()
        await read()
        taken = (reads_on_nodes() - before) / len(keys)
        expect(taken == rounds, f"A read of two keys by {who} takes {taken:g} rounds instead of {rounds}.")

    async def program(db):
        redis = RedisConnection(routers=["router-1"])
        readers = {
            "a client": lambda: db.transact(lambda tx: tx.get_many(keys)),
            "MGET": lambda: redis.call("MGET", *keys),
            "MULTI": lambda: redis.multi([("GET", key) for key in keys]),
        }
        for who, read in readers.items():
            await db.put_many(dict.fromkeys(keys, b"1"))
            await expect_rounds(who, read, 2)
            await expect_rounds(who, read, 1)
        redis.close()

    _run_all(s.story, [program])
    return s.end()
