"""A cluster with replicas, TLS and CPU quotas is flooded. Transfers stay exact, and a watch gets every one."""

import asyncio
import random
from contextlib import AsyncExitStack, ExitStack
from itertools import count

import pytest

from shardkv import AsyncClient, Client, OutcomeUnknown
from shardkv.client.aio.flow.window import Window
from tests.bench.stores import networked
from tests.worlds import flood
from tests.worlds.control_groups import ControlGroup
from tests.worlds.waiting import async_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

ACCOUNTS = [b"account:%d" % number for number in range(5000)]


class Transfers:
    """Each moves 1 between two accounts, and leaves a receipt."""

    def __init__(self):
        self._numbers = count()
        self.committed, self.unknown = set(), set()

    async def make(self, db):
        receipt = b"receipt:%d" % next(self._numbers)
        source, target = random.sample(ACCOUNTS, 2)

        async def move(tx):
            balances = await tx.get_many([source, target])
            tx.put(source, str(int(balances[source]) - 1))
            tx.put(target, str(int(balances[target]) + 1))
            tx.put(receipt, source + b" " + target)

        try:
            await db.transact(move)
        except OutcomeUnknown:
            self.unknown.add(receipt)
            raise
        self.committed.add(receipt)


async def flood_with_a_watch(store, groups, transfers, has_windows):
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(AsyncClient(store.address)) for _ in range(4)]
        reader = await stack.enter_async_context(AsyncClient(store.address, timeout=60))
        watch = await stack.enter_async_context(reader.watch(prefix="receipt:"))
        seen = []

        async def follow():
            async for change in watch:
                seen.append(change.key)

        following = asyncio.ensure_future(follow())
        stack.callback(following.cancel)
        await flood.connect_to_nodes(clients)
        for group in groups:
            group.limit_cpu(0.08)
        callers = flood.Flood(clients, transfers.make)
        rate = 4 * await callers.peak(16, 5)
        while not (await callers.offer(rate, 6))["Overloaded"]:
            rate *= 1.3
        status = asyncio.ensure_future(asyncio.to_thread(store.admin.status))
        outcomes = await callers.offer(rate, 15)
        assert outcomes["done"] and outcomes["Overloaded"] > outcomes["OutcomeUnknown"], outcomes
        advice = str((await status).advice)
        assert has_windows or "is overloaded" in advice
        await callers.finish()
        for group in groups:
            group.limit_cpu(0)
        await transfers.make(reader)
        await async_until(lambda: following.done() or transfers.committed <= {*seen}, timeout_s=120)
        assert not following.done(), following.exception()
        return seen


def enter_at_once(window, cost):
    window.load += cost
    return True


@pytest.mark.parametrize("has_windows", [True, False], ids=["waits in the clients", "reaches the servers"])
def test_a_flood_costs_no_transfer_and_no_change(monkeypatch, has_windows):
    if not has_windows:
        monkeypatch.setattr(Window, "try_enter", enter_at_once)
    transfers = Transfers()
    with ExitStack() as stack, networked() as store, Client(store.address, timeout=60) as db:
        db.put_many(dict.fromkeys(ACCOUNTS, "0"))
        groups = [stack.enter_context(ControlGroup(cores=1)) for _ in store.pids[1:-1]]
        for group, pid in zip(groups, store.pids[1:-1], strict=True):
            group.add(pid)
        seen = asyncio.run(flood_with_a_watch(store, groups, transfers, has_windows))
        with db.snapshot() as snapshot:
            receipts = dict(snapshot.scan(prefix="receipt:"))
            balances = {key: int(value) for key, value in snapshot.scan(prefix="account:")}
    assert transfers.committed <= receipts.keys() <= transfers.committed | transfers.unknown
    assert len(seen) == len({*seen}) and {*seen} <= receipts.keys()
    expected = dict.fromkeys(ACCOUNTS, 0)
    for source, target in map(bytes.split, receipts.values()):
        expected[source] -= 1
        expected[target] += 1
    assert balances == expected
