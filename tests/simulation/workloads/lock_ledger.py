"""`LockLedger`: a caller that plays all holders and waiters of a lock, and knows who must have it."""

import asyncio
from contextlib import suppress
from itertools import count

from shardkv import LockHeld, LockLost, OutcomeUnknown
from tests.simulation.workloads.ledger import TIMEOUT_S
from tests.simulation.workloads.programs import Program
from tests.simulation.workloads.queue_rounds import _all_of, unwrapped
from tests.simulation.workloads.rows import PRECISION_S, require
from tests.simulation.workloads.solo import Solo, equal, refused
from tests.simulation.world import network, scheduler
from tests.simulation.world.scheduler import rng

LONG_S = 500
SHORT_S = 0.1


class LockLedger(Solo):
    calls_max = 20

    def __init__(self, story):
        super().__init__(story)
        self._numbers = count()

    def connect(self, *, is_blocking):
        super().connect(is_blocking=is_blocking)
        self._rivals = [Program(is_blocking=rng.random() < 0.5, timeout=TIMEOUT_S) for _ in range(2)]

    def calls(self):
        return [
            self._hold,
            self._hold,
            self._outlive,
            self._get_a_late_answer,
            self._miss_an_answer,
            self._keep_extending,
            self._wait_in_line,
        ]

    def start_over(self):
        self._name, self._fence = b"%c-solo-lock-%d" % (rng.choice(b"4ny"), next(self._numbers)), 0

    async def _acquire(self, db=None, **options):
        lock = (db or self.db).lock(self._name, **{"ttl": LONG_S, "wait": 0} | options)
        fence = await lock.acquire()
        require(fence > self._fence, f"The fence {fence:#x} does not exceed {self._fence:#x}.")
        self._fence = fence
        return lock

    async def _expect_held(self):
        async def try_it(db):
            with refused(LockHeld, "A second holder"):
                await self._acquire(db, wait=rng.choice([0, 0.05]))

        rival = rng.choice(self._rivals)
        await rival.start(try_it(rival.db))

    async def _expect_ttl(self, ttl, started_at):
        left = await self.db.ttl(self._name) or 0
        least = ttl - (scheduler.peek() - started_at) - PRECISION_S
        require(least <= left <= ttl + PRECISION_S, f"A lock for {ttl} s expires in {left} s.")

    async def _write_under(self, lock, *, is_held):
        async def write(tx):
            await tx.require_lock(unwrapped(lock))
            tx.put(self._name + b"/data", value)

        value = b"%d" % next(self._numbers)
        with refused(LockLost, "A transaction that requires a lock", is_due=not is_held):
            await self.db.transact(write)
        equal(await self.db.get(self._name + b"/data") == value, is_held, "Whether its write was applied")

    async def _hold(self):
        started_at = scheduler.peek()
        lock = await self._acquire()
        await self._expect_ttl(LONG_S, started_at)
        await self._expect_held()
        ttl, started_at = rng.choice([None, 100, 900]), scheduler.peek()
        await lock.extend(ttl)
        await self._expect_ttl(ttl or LONG_S, started_at)
        await self._write_under(lock, is_held=True)
        await lock.release()
        with refused(LockLost, "The check of a released lock"):
            unwrapped(lock).check()
        await self.check_everything()

    async def _outlive(self):
        """A holder whose lock has expired changes nothing, whether or not another one has it by now."""
        started_at = scheduler.peek()
        try:
            late = await self._acquire(ttl=SHORT_S)
        except LockHeld, LockLost:  # it has expired before the answer came
            require(scheduler.peek() > started_at + SHORT_S / 2, "A free lock is refused.")
            self.start_over()
            return
        await asyncio.sleep(SHORT_S + PRECISION_S)
        with refused(LockLost, "The check of an expired lock"):
            unwrapped(late).check()
        heir = await self._acquire() if rng.random() < 0.7 else None
        if (step := rng.choice(["extend", "release", "write"])) == "write":
            await self._write_under(late, is_held=False)
        else:
            with refused(LockLost, f"The {step} of an expired lock"):
                await getattr(late, step)()
        if heir:
            await self._expect_held()
            await heir.release()
        self.start_over()  # this thread still counts as the holder

    async def _get_a_late_answer(self):
        """A holder never counts on more time than the node has given it, however late it learns of that."""
        for extends in False, True:
            lock = await self._acquire() if extends else None
            with suppress(LockHeld, LockLost):  # it has expired before the answer came
                with network.late_answers(self.cluster.machines, SHORT_S):
                    if extends:
                        await lock.extend(3 * SHORT_S)
                    else:
                        lock = await self._acquire(ttl=3 * SHORT_S)
                while await self.db.exists(self._name):
                    await asyncio.sleep(SHORT_S / 5)
                await asyncio.sleep(SHORT_S / 5)  # the clock of its node may be fast
                with refused(LockLost, "The check of a lock that its node has let expire"):
                    unwrapped(lock).check()
            self.start_over()

    async def _miss_an_answer(self):
        """A holder keeps its lock although an extension has timed out."""
        lock = await self._acquire(timeout=1)
        with suppress(OutcomeUnknown), network.late_answers(self.cluster.machines, 1.5):
            await lock.extend()
        await asyncio.sleep(1.5)  # until its connections are quick again
        if rng.random() < 0.5:
            await self._write_under(lock, is_held=True)
        await lock.release()
        await self.check_everything()

    async def _keep_extending(self):
        started_at = scheduler.peek()
        if self.cluster.progress.is_steady(started_at):
            lock = await self._acquire(ttl=0.6, auto_extend=True)
            await asyncio.sleep(0.8)
            try:
                await lock.release()
            except LockLost:
                require(not self.cluster.progress.is_steady(started_at), "A lock was not extended.")
                self.start_over()

    async def _wait_in_line(self):
        """Waiters get the lock in the order of their arrival, and promptly. One that has given up delays nobody."""
        started_at, order = scheduler.peek(), []
        lock = await self._acquire()

        async def wait(db, place):
            await asyncio.sleep(0.15 * place)
            if place == gives_up:
                with refused(LockHeld, "A waiter without patience", is_due=order != [None]):
                    await self._acquire(db, wait=0.02)
                return
            held = await self._acquire(db, wait=TIMEOUT_S)
            order.append(place)
            await held.release()

        gives_up, rivals = rng.choice([0, 1, None]), rng.choices(self._rivals, k=3)
        waits = [rival.start(wait(rival.db, place)) for place, rival in enumerate(rivals)]
        await asyncio.sleep(0.45)
        await _all_of([waits[gives_up]] if gives_up is not None else [])
        await lock.release()
        released_at = scheduler.peek()
        await _all_of(waits)
        if self.cluster.progress.is_steady(started_at) and released_at < started_at + 0.6:
            equal(order, sorted(order), "The order of the waiters")
            require(scheduler.peek() < released_at + 1, "The waiters get a free lock late.")

    async def check_everything(self):
        equal(await self.db.exists(self._name), False, "Whether a released lock is stored")
