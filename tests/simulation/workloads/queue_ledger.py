"""`QueueLedger`: a caller that has a queue to itself, and knows the state, the place and the attempts of each job.

Delays and backoffs are long, and end when the caller advances its own clock.
"""

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from types import SimpleNamespace

from shardkv import LeaseLost, Periodic
from tests.simulation.workloads.programs import drive
from tests.simulation.workloads.queue_rounds import LONG_S, HandlerFailed, _all_of, result_of, unwrapped
from tests.simulation.workloads.rows import PRECISION_S, require
from tests.simulation.workloads.solo import Solo, equal, refused
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng

STATES = ["ready", "delayed", "running", "dead"]
BACKOFF_S, BACKOFF_MAX_S, JITTER = 1000, 3000, 0.25
DELAYS_S = [0, 0, 0, 1000, 4000]
ATTEMPTS_MAX = 4
SHORT_LEASE_S = 0.1


@dataclass
class _Job:
    id: str
    payload: object
    priority: int
    due: tuple[float, float]
    """When it became ready or will, by the clock of the caller: at the earliest, and at the latest."""
    unique: str | None = None
    attempts: int = 0
    error: str | None = None
    """Set if it is dead."""
    last_error: str = ""
    interruptions: int = 0
    waiting_key: str | None = None
    """Its key with `unique_while="waiting"`, until it is taken."""
    held: object = field(default=None, repr=False)
    """What a take has returned, while it runs."""

    @property
    def state(self):
        if self.held or self.error is not None:
            return "running" if self.held else "dead"
        return "ready" if self.due[0] <= time.time() else "delayed"


class QueueLedger(Solo):
    calls_max = 130

    def __init__(self, story):
        super().__init__(story)
        self._numbers = count()

    def calls(self):
        changes = [self._put, self._put, self._put_unique, self._cancel, self._pass_time, self._end_dead_letters]
        changes += [self._take, self._end] * 5 + [self._fail_until_dead, self._purge, self._transact, self._use_a_block]
        changes += [self._put_unique_while_waiting, self._cancel_in_a_transaction]
        rounds = [self._let_a_lease_end, self._race_for_ended_leases, self._catch_up_periods, self._work]
        return [*changes, *rounds, self._find, self._find, self._list, self._list, self.check_everything]

    async def start_over(self):
        self._queue = self._new_queue(max_attempts=ATTEMPTS_MAX, backoff=BACKOFF_S, backoff_max=BACKOFF_MAX_S)
        self._name, self._jobs, self._gone = self._queue.name, {}, []
        await self._put()

    def _new_queue(self, **options):
        return unwrapped(self.db).queue(f"solo {next(self._numbers)}", **options)

    def _in(self, state):
        return [job for job in self._jobs.values() if job.state == state]

    def _remove(self, *jobs):
        self._gone += [self._jobs.pop(job.id).id for job in jobs]

    def _any_id(self):
        return rng.choice([*self._jobs, *self._jobs, *self._gone[-2:]] or ["0" * 24])

    # Changes

    def _payload(self):
        number = next(self._numbers)
        return rng.choice([f"text {number}", b"%d" % number, {"n": [number, None]}, b"%d" % number * 2100])

    async def _put(self):
        payloads = [self._payload() for _ in range(rng.choice([1, 2, 5]))]
        delay, priority, started_at = rng.choice(DELAYS_S), rng.choice([0, 0, 7, 16, 255]), time.time()
        ids = await result_of(self._queue.put_many(payloads, delay=delay, priority=priority))
        for id, payload in zip(ids, payloads, strict=True):
            self._jobs[id] = _Job(id, payload, priority, (started_at + delay, time.time() + delay))

    async def _put_unique(self):
        key, payload, delay, started_at = rng.choice("ab"), self._payload(), rng.choice(DELAYS_S), time.time()
        owner = next((job.id for job in self._jobs.values() if job.unique == key), None)
        equal(await result_of(self._queue.id_of(key)), owner, f"The job with the key {key}")
        if owner and self._jobs[owner].state == "dead":
            self._jobs[owner].unique, owner = None, None

        async def function(tx):
            return await result_of(unwrapped(tx).queue(self._name).put_unique(payload, unique=key, delay=delay))

        if rng.random() < 0.3:
            id = await self.db.transact(function)
        else:
            id = await result_of(self._queue.put(payload, unique=key, delay=delay))
        is_right = id == owner if owner else id not in (*self._gone, *self._jobs)
        require(is_right, f"A put with the key {key} of {owner} returns {id}.")
        self._jobs.setdefault(id, _Job(id, payload, 0, (started_at + delay, time.time() + delay), unique=key))

    async def _put_unique_while_waiting(self):
        key, payload, delay, started_at = rng.choice("cd"), self._payload(), rng.choice(DELAYS_S), time.time()
        owner = next((job.id for job in self._jobs.values() if job.waiting_key == key), None)
        id = await result_of(self._queue.put(payload, unique=key, unique_while="waiting", delay=delay))
        is_right = id == owner if owner else id not in (*self._gone, *self._jobs)
        require(is_right, f"A put with the key {key}, for which {owner} waits, returns {id}.")
        self._jobs.setdefault(id, _Job(id, payload, 0, (started_at + delay, time.time() + delay), waiting_key=key))

    def _pass_time(self):
        """Advance the clock to a time at which no job is about to become due."""
        later = time.time() + rng.choice([700, 1500, 5000])
        while any(job.due[0] - 200 < later < job.due[1] + 1 for job in self._in("delayed")):
            later += 100
        scheduler.current().clock.offset_s += later - time.time()

    async def _take(self):
        number, ready = rng.choice([1, 1, 3]), self._in("ready")
        finished = self._in("running")[: rng.choice([0, 0, 2])]
        taken = await result_of(self._queue.take_many(number, lease=LONG_S, finish=[job.held for job in finished]))
        self._remove(*finished)
        equal(len(taken), min(number, len(ready)), "The number of taken jobs")
        for held in taken:
            job = self._jobs.get(held.id)
            require(job in ready, f"A take returns {job}, which is not ready.")
            ready.remove(job)
            for other in ready:
                is_earlier = other.due[1] < job.due[0] or (other.due == job.due and other.id < job.id)
                is_skipped = other.priority > job.priority or (other.priority == job.priority and is_earlier)
                require(not is_skipped, f"A take returns {job} before {other}.")
            job.held, job.attempts, job.waiting_key = held, job.attempts + 1, None
            equal((held.payload, held.priority, held.attempt), (job.payload, job.priority, job.attempts), "A taken job")

    async def _end(self):
        if not (running := self._in("running")):
            return
        job = rng.choice(running)
        held, job.held, started_at = job.held, None, time.time()
        match rng.choice(["finish", "fail", "fail", "bury", "release", "delay"]):
            case "finish":
                await result_of(held.finish())
                self._remove(job)
            case "fail":
                await self._fail(job, held)
            case "bury":
                await result_of(held.fail("hopeless", retry=False))
                job.error = "hopeless"
            case "release":
                await result_of(held.release())
                job.attempts -= 1
            case _:
                await result_of(held.release(delay=1000))
                job.attempts, job.due = job.attempts - 1, (started_at + 1000, time.time() + 1000)
        with refused(LeaseLost, "A second end of a job"):
            await result_of(rng.choice([held.finish, held.extend, held.release])())
        await self._find(job.id)

    async def _fail(self, job, held):
        started_at, pause_s = time.time(), BACKOFF_S * 2 ** (job.attempts - 1)
        await result_of(held.fail("failed"))
        if job.attempts >= ATTEMPTS_MAX:
            job.error = "failed"
        else:
            job.last_error = "failed"
            job.due = started_at + min(pause_s, BACKOFF_MAX_S), time.time() + min(pause_s * (1 + JITTER), BACKOFF_MAX_S)

    async def _fail_until_dead(self):
        """One job has all its attempts, each after a longer pause."""
        main = self._queue, self._name, self._jobs
        await self.start_over()
        await result_of(self._queue.purge_waiting())
        id = await result_of(self._queue.put("doomed", unique="a"))
        self._jobs = {id: (job := _Job(id, "doomed", 0, (0, time.time()), unique="a"))}
        while job.error is None:
            await self._take()
            held, job.held = job.held, None
            await self._fail(job, held)
            await self._find(id)
            scheduler.current().clock.offset_s += 10_000
        for step in self._put_unique, self._end_dead_letters, self._put_unique:
            await step()
        await self._find(id)
        self._queue, self._name, self._jobs = main

    async def _transact(self):
        """Put and finish jobs, all or none."""
        payload, priority, started_at = self._payload(), rng.choice([0, 7]), time.time()
        finished, is_abandoned = self._in("running")[:1], rng.random() < 0.3

        async def function(tx):
            queue = unwrapped(tx).queue(self._name)
            for job in finished:
                await result_of(queue.finish(job.held))
            id = queue.put(payload, priority=priority)
            if is_abandoned:
                raise HandlerFailed
            return id

        with suppress(HandlerFailed):
            id = await self.db.transact(function)
            self._jobs[id] = _Job(id, payload, priority, (started_at, time.time()))
            self._remove(*finished)
        await self.check_everything()

    async def _use_a_block(self):
        """It finishes its job, or after an interruption returns it with its attempt."""
        for job in self._in("running")[:1]:
            held, job.held, started_at = job.held, None, time.time()
            error = rng.choice([None, SystemExit()]) if job.interruptions < 10 else None
            prefix = "__" if self.program.is_blocking else "__a"
            await result_of(getattr(held, f"{prefix}enter__")())
            await result_of(getattr(held, f"{prefix}exit__")(error and type(error), error, None))
            if error is None:
                self._remove(job)
            else:
                if job.interruptions:
                    job.due = started_at + BACKOFF_S, time.time() + BACKOFF_S
                job.attempts, job.interruptions = job.attempts - 1, job.interruptions + 1
            await self._find(job.id)

    async def _cancel_in_a_transaction(self):
        id = self._any_id()
        job = self._jobs.get(id)
        key = job and (job.unique or job.waiting_key)

        async def function(tx):
            queue = unwrapped(tx).queue(self._name)
            return await result_of(queue.cancel(unique=key) if key else queue.cancel(id))

        is_cancelled = job is not None and not job.held
        equal(await self.db.transact(function), is_cancelled, f"The cancel of {job} in a transaction")
        if is_cancelled:
            self._remove(job)
        await self._find(id)

    async def _cancel(self):
        id, running = self._any_id(), rng.random() < 0.5
        job = self._jobs.get(id)
        is_cancelled = job is not None and (running or not job.held)
        equal(await result_of(self._queue.cancel(id, running=running)), is_cancelled, f"The cancel of {job}")
        if is_cancelled:
            self._remove(job)
            if job.held:
                with refused(LeaseLost, "The finish of a cancelled job"):
                    await result_of(job.held.finish())

    async def _end_dead_letters(self):
        ids = rng.choice([None, [self._any_id(), *(job.id for job in self._in("dead")[:1])]])
        chosen, started_at = [job for job in self._in("dead") if ids is None or job.id in ids], time.time()
        if rng.random() < 0.3:
            equal(await result_of(self._queue.purge_dead(ids)), len(chosen), "The number of purged dead letters")
            self._remove(*chosen)
            return
        equal(await result_of(self._queue.retry_dead(ids)), len(chosen), "The number of retried dead letters")
        for job in chosen:
            job.error, job.attempts, job.due = None, 0, (started_at, time.time())
            job.last_error, job.interruptions = "", 0

    async def _purge(self):
        waiting = self._in("ready") + self._in("delayed")
        equal(await result_of(self._queue.purge_waiting()), len(waiting), "The number of purged jobs")
        self._remove(*waiting)
        await self.check_everything()
        await self._put()

    # Reads

    def _check_info(self, info, job):
        found = info.state, info.priority, info.attempts, info.error
        equal(found, (job.state, job.priority, job.attempts, job.error or job.last_error), f"What is known of {job}")
        if job.unique or not job.held:
            equal(info.unique, job.unique or job.waiting_key, f"The unique key of {job}")
        if job.state in ("ready", "delayed"):
            is_right = job.due[0] - PRECISION_S <= info.since <= job.due[1] + PRECISION_S
            require(is_right, f"{job} is due at {info.since}.")

    async def _find(self, id=None):
        id = id or self._any_id()
        info, job = await result_of(self._queue.find(id)), self._jobs.get(id)
        equal(info and info.payload, job and job.payload, f"The payload of {job}")
        if job:
            self._check_info(info, job)

    async def _list(self):
        state, limit, found = rng.choice(STATES), rng.choice([1, 2, 100]), []
        while page := await result_of(self._queue.jobs(state, limit=limit, after=found[-1].cursor if found else None)):
            found += page
            require(len(page) <= limit and len(found) <= len(self._jobs), f"The pages of {state} jobs are too long.")
        equal(sorted(info.id for info in found), sorted(job.id for job in self._in(state)), f"The list of {state} jobs")
        for info in found:
            self._check_info(info, self._jobs[info.id])

    async def check_everything(self):
        started_at, counts = time.time(), await result_of(self._queue.counts())
        equal(counts[1:5], tuple(len(self._in(state)) for state in STATES), f"The number of {STATES} jobs")
        first, last = (min((job.due[side] for job in self._in("ready")), default=None) for side in (0, 1))
        least, most = (0, 0) if first is None else (started_at - last - PRECISION_S, time.time() - first + PRECISION_S)
        require(least <= counts.oldest_wait <= most, f"The oldest wait is {counts.oldest_wait}, not {least} to {most}.")
        dead = [(job.id, job.attempts, job.error, job.payload) for job in self._in("dead")]
        letters = await result_of(self._queue.dead_letters())
        equal([(each.id, each.attempts, each.error, each.payload) for each in letters], sorted(dead), "Dead letters")
        is_listed = self._name in await self.db.queue_names()
        equal(is_listed, bool(self._jobs), "Whether the queue is listed")
        if not self._jobs:
            equal(await self.db.count(prefix=self._queue._store.keys.prefix), 0, "The number of keys of an empty queue")

    # Rounds, each on a queue of its own

    async def _let_a_lease_end(self):
        """The job of a dead worker returns, or after its last attempt becomes a dead letter. An extended one stays."""
        attempts, is_extended = rng.choice([1, 2]), rng.random() < 0.3
        queue = self._new_queue(max_attempts=attempts)
        id = await result_of(queue.put("job"))
        late = await result_of(queue.take(lease=SHORT_LEASE_S))
        if is_extended:
            await result_of(late.extend(LONG_S))
        await asyncio.sleep(SHORT_LEASE_S + PRECISION_S)
        again = await result_of(queue.take(lease=LONG_S))
        state = "dead" if attempts == 1 and not is_extended else "running"
        equal((await result_of(queue.find(id))).state, state, "The state of a job after its lease")
        equal(again and again.attempt, None if is_extended or attempts == 1 else 2, "Its next attempt")
        with refused(LeaseLost, "The finish of a late worker", is_due=not is_extended):
            await result_of(late.finish())

    async def _race_for_ended_leases(self):
        """Late workers extend their leases between the steps of a take. No job goes to both."""

        async def extend(job):
            await asyncio.sleep(rng.uniform(0, 10 * self.cluster.shape.latency_s))
            with suppress(LeaseLost):
                await result_of(job.extend(LONG_S))
                extended.append(job)

        async def take():
            return await result_of(queue.take_many(len(late), lease=LONG_S))

        queue, extended = self._new_queue(), []
        await result_of(queue.put_many(range(5)))
        late = await result_of(queue.take_many(5, lease=SHORT_LEASE_S))
        await asyncio.sleep(SHORT_LEASE_S + PRECISION_S)
        taken, *_ = await _all_of([self.program.start(call) for call in (take(), *map(extend, late))])
        equal({job.id for job in extended} & {job.id for job in taken}, set(), "The set of jobs with two workers")
        with refused(LeaseLost, "The finish of jobs whose leases were extended", is_due=False):
            await result_of(queue.finish_many(extended))

    async def _catch_up_periods(self):
        queue, catch_up, periods = self._new_queue(), rng.choice([1, 2, 3]), rng.choice([0, 1, 2, 5])
        overlap, clock = rng.random() < 0.7, scheduler.current().clock
        periodic = Periodic("tick", every=10_000, catch_up=catch_up, priority=3, overlap=overlap)
        clock.offset_s += 15_000 - time.time() % 10_000
        left_s = await result_of(queue.put_periodic(periodic))
        require(4900 < left_s <= 5000, f"The next period is in {left_s} s, not in 5000 s.")
        clock.offset_s += periods * 10_000
        for _ in range(2):
            await result_of(queue.put_periodic(periodic))
        starts = [(time.time() // 10_000 - back) * 10_000 for back in reversed(range(min(periods, catch_up)))]
        starts = starts if overlap else starts[:1]
        await result_of(queue.put_periodic(Periodic("tick", every=7)))  # a changed schedule owes no job
        jobs = await result_of(queue.take_many(9, lease=LONG_S))
        equal([(job.scheduled_at, job.priority) for job in jobs], [(at, 3) for at in starts], "The periodic jobs")

    async def _work(self):
        """A handler returns, raises, exceeds its time limit, or is still running after the stop."""
        queue, started_at = self._new_queue(max_attempts=2, backoff=LONG_S, backoff_max=LONG_S), scheduler.peek()
        payloads = [*rng.sample(["returns", "raises", "returns too"], 3), rng.choice(["is slow", "is stopped"])]
        ids, handled, stops_at = await result_of(queue.put_many(payloads)), [], [started_at + 20]

        async def handle(job):
            handled.append(job.payload)
            if len(handled) == len(payloads):  # an earlier job may start later, if the answer to its take is slow
                stops_at.append(scheduler.peek() + 0.5 * ("is slow" in payloads))
            if job.payload == "raises":
                raise HandlerFailed
            if job.payload == payloads[-1]:
                await asyncio.sleep(1)

        handler = (lambda job: drive(handle(job))) if self.program.is_blocking else handle
        stop = SimpleNamespace(is_set=lambda: scheduler.peek() >= min(stops_at))
        limit = 0.1 if "is slow" in payloads else None
        await result_of(queue.work(handler, concurrency=rng.choice([1, 3]), time_limit=limit, stop=stop, grace=0.1))
        if self.cluster.progress.is_steady(started_at):
            equal(sorted(handled), sorted(payloads), "What the handler has got")
            outcomes = {"raises": ("delayed", 1), "is slow": ("delayed", 1), "is stopped": ("ready", 0)}
            for id, payload in zip(ids, payloads, strict=True):
                info = await result_of(queue.find(id))
                equal(info and (info.state, info.attempts), outcomes.get(payload), f"The job whose handler {payload}")
