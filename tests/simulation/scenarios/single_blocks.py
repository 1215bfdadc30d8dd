"""Blocks that run only once wait for their turn (T42, T43)."""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import product
from math import inf

from shardkv import Client, TransactionConflict
from shardkv.backup.restoring.diff_restore import wait_usable
from shardkv.transactions import attempt
from shardkv.transactions.cluster import RELEASE_TIMEOUT_S
from shardkv.wire.frames import WANT_NO_VALUES, Read, Write
from shardkv.wire.transactions import ClaimKind, ClaimRequest, Release
from tests.simulation.scenarios.early_commits import _run_callers
from tests.simulation.stage import Stage, keep_adding, put
from tests.simulation.story import expect
from tests.simulation.workloads.operations import LOCATION
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import rng


def _is_reservation(request):
    return isinstance(request, ClaimRequest) and request.kind is ClaimKind.RESERVATION


def blocks_write_one_key_outside_their_homes():
    s = Stage(rng.choice([1, 3]))
    runs = []

    async def call(db, caller):
        for number in range(4):
            with suppress(TransactionConflict):
                async with db.transaction() as tx:
                    runs.append(number)
                    tx.put(s.a + b"%d:%d" % (caller, number), b"")
                    tx.add(s.c)

    _run_callers(s, call, range(6))
    s.expect_values({s.c: b"24"}, "A block that only writes conflicts")
    expect(len(runs) == 24, "A block has run twice.")
    return s.end()


def block_waits_until_its_timeout():
    s = Stage()
    s.pause_before_commit(4, {s.a: put(b""), s.c: put(b"first")})
    with Client(ROUTERS) as db:
        for timeout_s, may_commit in (1, False), (10, True):
            started_at, error = scheduler.peek(), None
            try:
                with db.transaction(timeout=timeout_s) as tx:
                    tx.put_many({s.b: b"second", s.c: b"second"})
            except TransactionConflict as conflict:
                error = conflict
            expect((error is None) == may_commit, f"With {timeout_s} s, the block ends in {error!r}.")
            expect(may_commit or "within 1 s" in error.message, f"The error does not name the timeout: {error!r}")
            longest_s = timeout_s + RELEASE_TIMEOUT_S + 0.1  # its release waits for the frozen node
            expect(0.8 < scheduler.peek() - started_at < longest_s, "A block does not keep to its timeout.")
    s.expect_values({s.b: b"second", s.c: b"second"})
    return s.end()


def _commit_twice(s, db, between):
    """Run a block whose first commit meets a lock, call `between`, and return whether the second one succeeds."""
    send, steps = db._send, []

    def send_with_obstacles(request, timeout_s):
        if isinstance(request, Write) and not steps:
            steps.append(s.pause_before_commit(0.3, {s.a: put(b""), s.c: put(b"")}))
        elif _is_reservation(request) and len(steps) == 1:
            steps[0].wait()
            steps.append(between())
        return send(request, timeout_s)

    db._send = send_with_obstacles
    with suppress(TransactionConflict):
        with db.transaction() as tx:
            tx.put_many({s.b: tx.get(s.b + b"read"), s.c: b"block"})
        return True
    assert len(steps) == 2
    return False


def read_of_a_waiting_block_becomes_outdated():
    """By a write, or by a restore, which keeps the version of the row."""
    s = Stage()
    s.db.put(s.b + b"read", b"old")
    s.admin.create_backup(LOCATION)

    def restore():
        s.admin.restore_backup(LOCATION, replace=True)
        with Client(ROUTERS) as other:
            wait_usable(other, 5)

    for between, finding in (
        (restore, "A block commits into a restored keyspace."),
        (lambda: s.db.put(s.b + b"read", b"new"), "A block commits an outdated read."),
    ):
        with Client(ROUTERS, timeout=30) as db:
            expect(not _commit_twice(s, db, between), finding)
    return s.end()


def block_has_read_the_key_in_its_way():
    """If the other commit writes that key, the block fails without a reservation. Otherwise, it waits."""
    s = Stage()
    for is_written in True, False:
        version, requests = s.db.put(s.c, b"old"), []
        with Client(ROUTERS, timeout=30) as db, suppress(TransactionConflict):
            db._send = partial(_send_and_note, db._send, requests)
            with db.transaction() as tx:
                tx.put_many({s.b: b"", s.c: tx.get(s.c) + b", block"})
                changes = {s.a: put(b""), s.c if is_written else s.c + b"other": put(b"new")}
                s.pause_before_commit(0.3, changes, {s.c: version})
        s.expect_values({s.c: b"new" if is_written else b"old, block"}, "A block has the wrong outcome")
        expect(not (is_written and any(map(_is_reservation, requests))), "An outdated block reserves its keys.")
    return s.end()


def _send_and_note(send, requests, request, timeout_s):
    requests.append(request)
    return send(request, timeout_s)


def _count_reservations(s, outdated_reads, read_s):
    """Run a block whose only read takes `read_s`, and is outdated before its check up to that many times."""

    def send_after_a_write(request, timeout_s):
        if isinstance(request, Read) and request.want & WANT_NO_VALUES and len(versions) < outdated_reads:
            versions.append(s.db.put(s.a, b""))
            scheduler.run(read_s)
        return send(request, timeout_s)

    s.db.commit({s.a: put(b""), s.b: put(b"")}).wait()
    with Client(ROUTERS, timeout=5) as db:
        requests, versions = [], []
        send, db._send = partial(_send_and_note, db._send, requests), send_after_a_write
        try:
            with db.transaction() as tx:
                tx.get_many([s.a, s.b])
        except TransactionConflict as conflict:
            scheduler.found(f"The only read of a block starves: {conflict!r}")
    assert versions
    return sum(map(_is_reservation, requests)), len(versions)


def first_read_of_a_block_is_outdated():
    """A few times, always, and always during a slow read."""
    s = Stage()
    expect(_count_reservations(s, 3, 0) == (0, 3), "A read that needs only a few repeats keeps writers out.")
    expect(_count_reservations(s, inf, 0)[1] < 12, "A read is repeated too often before it reserves its keys.")
    _count_reservations(s, inf, 1)
    return s.end()


def _keys_that_change_together(s):
    """Return keys with equal values, and the function that stops their writers."""
    keys = [prefix + b"n" for prefix in (s.a, s.b, s.c)]
    assert s.db.commit(dict.fromkeys(keys, put(b"0"))).succeeds
    return keys, keep_adding(s, 2, lambda number: keys)


def blocks_make_one_read_beside_writers():
    s = Stage()
    keys, stop = _keys_that_change_together(s)
    reads = [
        lambda tx: [*tx.get_many(keys).values()],
        lambda tx: [value for key, value in tx.scan(min(keys), max(keys) + b"~") if key in keys],
        lambda tx: [rows[0][1] for rows in tx.scan_many(keys).values()],
        lambda tx: [tx.count(min(keys), max(keys) + b"~")] * 3,
    ]
    with Client(ROUTERS) as db:
        db._send = partial(_send_and_note, db._send, requests := [])
        for repeats, read in product([0, 0, 0, attempt.UNRESERVED_READS], reads):
            attempt.UNRESERVED_READS = repeats
            try:
                with db.transaction() as tx:
                    values = read(tx)
                    turns = [each for each in requests if _is_reservation(each) or isinstance(each, Release)]
                    expect(not any(map(_is_reservation, turns[-1:])), "Writers wait for the rest of a block.")
                expect(values == values[:1] * 3, f"A block sees a state that never existed: {values}")
            except TransactionConflict as conflict:
                scheduler.found(f"The only read of a block conflicts: {conflict!r}")
    stop()
    return s.end()


def blocks_make_two_reads_beside_writers():
    """The second one starts after the first, beside it, or while that waits for its turn."""
    s = Stage()
    attempt.UNRESERVED_READS = rng.choice([0, 1])
    keys, stop = _keys_that_change_together(s)

    async def get_later(tx):
        await asyncio.sleep(rng.choice([0, 0.005, 0.02, 0.05]) * rng.random())
        return await tx.get_many(keys[:1])

    async def call(db, caller):
        for _ in range(15):
            with suppress(TransactionConflict):
                async with db.transaction() as tx:
                    found = await asyncio.gather(tx.get_many(keys[1:]), get_later(tx), return_exceptions=True)
                    values = {value for rows in found if isinstance(rows, dict) for value in rows.values()}
                    expect(len(values) <= 1, f"A block sees a state that never existed: {found}")

    _run_callers(s, call, range(2))
    stop()
    return s.end()
