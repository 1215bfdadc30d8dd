"""Additions with bounds (T44 to T46)."""

from contextlib import suppress

from shardkv import Client, InvalidArgument, OutOfBounds
from shardkv.errors import ConditionFailed
from shardkv.wire.amounts import Amount
from shardkv.wire.checks import INCR
from shardkv.wire.frames import KEEP_TTL
from tests.simulation.scenarios.early_commits import _groups_at, _run_callers
from tests.simulation.stage import Stage, put
from tests.simulation.story import expect
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import rng, run

SELL = INCR, Amount(-1, least=0).encode(), KEEP_TTL


def callers_sell_a_stock():
    """In its home they share the lock, and elsewhere they take turns."""
    s = Stage(rng.choice([1, 3]), sync_s=0.01)
    runs, sold = [], []

    async def sell(tx, order, is_home):
        runs.append(order)
        tx.put(s.a + order, b"paid")
        tx.add(s.c, -1, at_least=0, home=is_home)

    async def call(db, caller):
        for number in range(3):
            with suppress(OutOfBounds):
                await db.transact(sell, order := b"order:%d:%d:%d" % (*caller, number), caller[0])
                sold.append(order)

    for is_home in True, False:
        s.db.put(s.c, b"13")
        _run_callers(s, call, [(is_home, number) for number in range(8)])
        s.expect_values({s.c: b"0"}, "The stock is not sold exactly")
        expect(not is_home or len(runs) == 24, "Bounded additions conflict.")
    with Client(ROUTERS) as db:
        orders = db.count(prefix=s.a + b"order:")
    expect(orders == len(sold) == 26, f"The stock is not sold exactly: {orders} orders, {len(sold)} sales.")
    return s.end()


def last_sale_is_sent_again():
    s = Stage()
    s.db.put(s.a, b"1")
    session = rng.randbytes(16)
    for again in False, True:
        sent = s.db.commit({s.a: SELL, s.b: put(b"paid")}, session=session, again=again)
        expect(sent.succeeds, f"A sale that has committed is refused: {sent.result!r}")
    s.expect_values({s.a: b"0", s.b: b"paid"})
    return s.end()


def sale_is_followed_by_another_write_of_its_stock():
    s = Stage()
    with Client(ROUTERS) as db:
        for write in lambda tx: tx.add(s.a, 5), lambda tx: tx.put(s.a, b"5"):
            with suppress(OutOfBounds, InvalidArgument), db.transaction() as tx:
                tx.add(s.a, -1, at_least=0)
                write(tx)
            s.expect_values({s.a: None}, "A bound is dropped")
    return s.end()


def stock_is_sold_out():
    s = Stage()
    version = s.db.put(s.b, b"old")
    run(1)
    before = _groups_at(s, s.b)
    expect(isinstance(s.db.commit({s.a: SELL, s.b: put(b"paid")}).wait(), OutOfBounds), "It sells what it lacks.")
    run(1)
    expect(_groups_at(s, s.b) == before, "A refused sale makes another shard write.")
    outcome = s.db.commit({s.a: SELL}, {s.b: version - 1}).wait()
    expect(isinstance(outcome, ConditionFailed), "A refused sale hides a conflict.")
    return s.end()
