"""`AsyncQueueWorker`: the loop behind `work`.

Each *runner*, a thread or a task, takes one job at a time and calls the handler. The caller of `work` supervises them:
it sends no request, so it notices time limits and the stop also during an outage.

A thread cannot be stopped. So the supervisor *abandons* a runner whose job must end: it ends the job itself, and starts
another runner. A task is also cancelled.

Invariant: a job that was taken is ended by one party: by its runner, unless the supervisor has abandoned that first.
"""

import asyncio
import inspect
import logging
import math
import os
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

from shardkv.base.outages import OutagePolicy, is_outage
from shardkv.base.retrying import next_pause_s
from shardkv.errors import ConditionFailed, InvalidArgument, LeaseLost, ShardKVError
from shardkv.queues.aio.background import AsyncWakeup, in_new_context, is_cancellation, spawn
from shardkv.queues.aio.handlers import AsyncHandlerResults
from shardkv.queues.aio.job import AsyncQueueJob
from shardkv.queues.aio.sources import take_first
from shardkv.queues.arguments import StopFlag, WantedJobs, WorkOptions
from shardkv.queues.exclusive_run import exclusive_run_of_process
from shardkv.queues.periodic import Periodic
from shardkv.queues.termination import HandlerNotRun, exit_child, termination
lazy from shardkv.queues.aio.queue import AsyncQueue

CHECK_INTERVAL_S = 0.1
"""Between two checks of the stop flag and of the time limits."""
LAST_WRITES_S = 3.0
"""How long `work` waits, after the grace period, until its last jobs are back in their queues."""
CLOCK_CHECK_S = 60.0
"""The longest sleep before a period. The wall clock may be set, or the machine suspended."""
STOPPED = "The worker was stopped before the job was finished."


log = logging.getLogger("shardkv.queues")


class AsyncQueueRunner:
    def __init__(self) -> None:
        self.wakeup = AsyncWakeup()
        self.job: AsyncQueueJob[Any] | None = None
        """The job whose handler is running."""
        self.deadline = math.inf
        self.is_abandoned = False
        self.task: asyncio.Task[Any] | None = None  # asyncio only


class AsyncQueueWorker:
    def __init__(
        self,
        queues: list[AsyncQueue[Any]],
        handler: Callable[[AsyncQueueJob[Any]], object],
        options: WorkOptions,
        schedules: Sequence[tuple[AsyncQueue[Any], Periodic]],
    ) -> None:
        if not callable(handler):
            raise InvalidArgument(f"The handler of jobs must be a function, not {type(handler).__name__}.")
        if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
            raise InvalidArgument("The handler of jobs is a generator, so a call would not run it.")
        self._results = AsyncHandlerResults(handler)
        self._queues = queues
        self._handler = handler
        self._options = options
        self._schedules = schedules
        self._wanted = WantedJobs(count=1, wait_s=math.inf, lease_s=options.lease_s, has_company=True)
        self._pid = os.getpid()
        self._mutex = threading.Lock()
        self._runners: list[AsyncQueueRunner] = []
        """The runners that have not returned, including abandoned ones."""
        self._exclusive_run = exclusive_run_of_process()
        self._other_work = 0
        """The number of other threads or tasks that have not returned."""
        self._supervisor = AsyncWakeup()
        self._scheduler = AsyncWakeup()
        self._is_stopping = False
        self._gives_up_at = math.inf
        self._error: BaseException | None = None

    # The supervisor

    async def run(self) -> None:
        stop = self._options.stop
        with termination() if stop is None else nullcontext(stop) as flag:
            try:
                if self._schedules:
                    self._start(self._put_periodic)
                try:
                    await self._supervise(flag)
                except KeyboardInterrupt, SystemExit:  # a second one ends the grace period
                    await self._finish_running()
                    raise
                await self._finish_running()
            finally:
                await self._return_running()
        if self._error is not None:
            raise self._error

    async def _supervise(self, stop: StopFlag) -> None:
        concurrency = self._options.concurrency
        was_stuck = False
        while not stop.is_set() and self._error is None:
            self._supervisor.clear()
            self._abandon_overdue()
            active = sum(not runner.is_abandoned for runner in self._runners[:])
            # Handlers that never return must not fill the process.
            for _ in range(min(concurrency - active, 2 * concurrency - len(self._runners))):
                self._runners.append(runner := AsyncQueueRunner())
                spawn(partial(self._run_jobs, runner, stop), "shardkv-queue-worker")
            is_stuck = all(runner.is_abandoned for runner in self._runners[:]) and bool(self._runners)
            if is_stuck and not was_stuck:
                reason = "All its handlers have exceeded their time limit, and it takes no job until one returns."
                log.error("worker_stuck queue=%r reason=%r", self._queues[0].name, reason)
            was_stuck = is_stuck
            await self._supervisor.wait(CHECK_INTERVAL_S)

    def _abandon_overdue(self) -> None:
        now = time.monotonic()
        for runner in self._runners[:]:
            if runner.deadline <= now and (job := self._abandon(runner)) is not None:
                error = TimeoutError(f"The job has exceeded its time limit of {self._options.time_limit_s:g} s.")
                log.error("job_timed_out queue=%r job=%s attempt=%d", job.queue, job.id, job.attempt)
                job._note_failure(error)  # now, since the cancellation of its handler ends its span
                self._start(partial(self._end, job, partial(job.fail, error)))

    def _abandon(self, runner: AsyncQueueRunner) -> AsyncQueueJob[Any] | None:
        """Take over the job of a runner, if its handler is still running."""
        with self._mutex:
            job = runner.job
            if job is None:
                return None
            runner.job = None
            runner.is_abandoned = True
        if runner.task is not None:  # asyncio only
            runner.task.cancel()  # asyncio only
        self._exclusive_run.leave(runner)
        return job

    def _stop_taking(self) -> None:
        self._is_stopping = True
        self._scheduler.set()
        for runner in self._runners[:]:
            runner.wakeup.set()

    async def _finish_running(self) -> None:
        self._stop_taking()
        deadline = time.monotonic() + self._options.grace_s
        log.info("worker_stopping queue=%r grace_s=%g", self._queues[0].name, self._options.grace_s)
        while any(not runner.is_abandoned for runner in self._runners[:]) and time.monotonic() < deadline:
            self._supervisor.clear()
            self._abandon_overdue()
            await self._supervisor.wait(min(CHECK_INTERVAL_S, deadline - time.monotonic()))

    async def _return_running(self) -> None:
        self._stop_taking()
        self._gives_up_at = time.monotonic() + LAST_WRITES_S
        for runner in self._runners[:]:
            if (job := self._abandon(runner)) is not None:
                self._start(partial(self._end, job, partial(job._interrupt, STOPPED)))
        while self._has_work() and time.monotonic() < self._gives_up_at:
            self._supervisor.clear()
            await self._supervisor.wait(CHECK_INTERVAL_S)

    def _has_work(self) -> bool:
        runners = [runner for runner in self._runners[:] if not runner.is_abandoned]
        runners = runners or self._runners  # an abandoned task has been cancelled, so it ends  # asyncio only
        return bool(runners or self._other_work)

    def _start(self, work: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            try:
                await work()
            except Exception as error:  # noqa: BLE001 - `run` raises it
                self._error = self._error or error
            finally:
                with self._mutex:
                    self._other_work -= 1
                self._supervisor.set()

        with self._mutex:
            self._other_work += 1
        spawn(run, "shardkv-queue-worker")

    # Runners

    async def _run_jobs(self, runner: AsyncQueueRunner, stop: StopFlag) -> None:
        def is_stopping() -> bool:
            return self._is_stopping or stop.is_set()  # the supervisor sees the flag only at its next check

        runner.task = asyncio.current_task()  # asyncio only
        take = partial(take_first, self._queues, self._wanted, runner.wakeup, is_stopping)
        try:
            while not (is_stopping() or runner.is_abandoned):
                if self._exclusive_run.bars(self):
                    await asyncio.sleep(CHECK_INTERVAL_S)
                    continue
                for job in await self._through_outages(take, "take", is_stopping) or ():
                    await self._run_job(runner, job)
        except Exception as error:  # noqa: BLE001 - `run` raises it
            self._error = self._error or error
        finally:
            self._runners.remove(runner)
            self._supervisor.set()

    async def _run_job(self, runner: AsyncQueueRunner, job: AsyncQueueJob[Any]) -> None:
        ending: Callable[[], Awaitable[None]] | None
        try:
            if time.monotonic() >= job._renew_at:  # the process was paused, so another worker may have the job
                await job.extend()
            job.keep()
            if job._policy.suspects(job._stored.header):
                await self._isolate(runner, job)
            ending = await self._handle(runner, job) if self._admit(runner, job) else job.release
            if ending is not None:
                await self._end(job, ending)
        except ShardKVError as problem:  # the job returns after its lease
            if not (isinstance(problem, LeaseLost) or is_outage(problem)):
                raise
            log.warning("job_not_started queue=%r job=%s reason=%s", job.queue, job.id, problem)
        finally:
            self._exclusive_run.leave(runner)

    async def _isolate(self, runner: AsyncQueueRunner, job: AsyncQueueJob[Any]) -> None:
        """Wait until no other job runs in this process. If that then dies, this job is to blame.

        After a lease, the job runs in company and without blame, so that a long job does not keep all runners idle.
        """
        lease_s = self._options.lease_s
        if not self._exclusive_run.claim(runner, self, lease_s):
            return
        log.info("job_runs_alone queue=%r job=%s", job.queue, job.id)
        deadline = time.monotonic() + lease_s
        while not self._is_stopping and time.monotonic() < deadline:
            if self._exclusive_run.is_quiet:
                self._exclusive_run.claim(runner, self, math.inf)
                await job._isolate()
                job.keep()
                self._exclusive_run.claim(runner, self, lease_s)
                return
            await asyncio.sleep(CHECK_INTERVAL_S)
        self._exclusive_run.leave(runner)

    def _admit(self, runner: AsyncQueueRunner, job: AsyncQueueJob[Any]) -> bool:
        """Make a job that of its runner, unless the worker is stopping or another job must run alone."""
        with self._mutex:
            if self._is_stopping or not self._exclusive_run.enter(runner, self):
                return False
            runner.deadline = time.monotonic() + self._options.time_limit_s
            runner.job = job
            return True

    async def _handle(self, runner: AsyncQueueRunner, job: AsyncQueueJob[Any]) -> Callable[[], Awaitable[None]] | None:
        """Call the handler. Returns the call that ends the job, or None if the supervisor has taken it over."""
        assert runner.task is not None  # asyncio only
        cancellations = runner.task.cancelling()  # asyncio only
        error = await in_new_context(partial(self._call_handler, job))
        is_stop = isinstance(error, KeyboardInterrupt)
        is_stop = is_stop or runner.task.cancelling() > cancellations  # asyncio only
        with self._mutex:
            runner.job = None
            runner.deadline = math.inf
            if runner.is_abandoned:
                return None
        if error is None:
            return job.finish
        if isinstance(error, HandlerNotRun):
            return job.release
        if isinstance(error, Exception) or (is_cancellation(error) and not is_stop):
            if job._state != "lost":
                log.error("job_failed queue=%r job=%s attempt=%d", job.queue, job.id, job.attempt, exc_info=error)
            return partial(job.fail, error)
        return partial(job._interrupt, error, gives_way=not is_stop)

    async def _call_handler(self, job: AsyncQueueJob[Any]) -> BaseException | None:
        """Return what the handler has raised."""
        raised: BaseException | None = None
        try:
            with self._queues[0]._job_span(job):
                await self._results.complete(self._handler(job), job.queue)
        except GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 - also a cancellation, or `sys.exit` in the handler
            if isinstance(error, KeyboardInterrupt | SystemExit):
                self._stop_for(error)
            elif isinstance(error, HandlerNotRun):
                self._stop_for(error.reason)
            raised = error
        if os.getpid() != self._pid:  # a child that the handler has forked must neither end the job nor take others
            exit_child(raised)
        return raised

    def _stop_for(self, error: BaseException) -> None:
        self._error = self._error or error
        self._is_stopping = True

    async def _end(self, job: AsyncQueueJob[Any], ending: Callable[[], Awaitable[None]]) -> None:
        try:
            if job._state != "ended":  # or the handler has done so
                await self._through_outages(ending, "end", lambda: time.monotonic() >= self._gives_up_at)
        except LeaseLost as problem:
            if not job._is_in_transaction:
                log.warning("job_not_held queue=%r job=%s reason=%s", job.queue, job.id, problem)

    async def _through_outages[Result](
        self, call: Callable[[], Awaitable[Result]], action: str, gives_up: Callable[[], bool]
    ) -> Result | None:
        policy = OutagePolicy()
        while True:
            try:
                return await call()
            except ShardKVError as problem:
                pause_s = next_pause_s(policy, problem)
                log.warning("queue_unavailable queue=%r action=%s reason=%s", self._queues[0].name, action, problem)
            if gives_up():
                return None
            await asyncio.sleep(pause_s)
            if gives_up():
                return None

    # Periodic jobs

    async def _put_periodic(self) -> None:
        due_at = dict.fromkeys(self._schedules, -math.inf)
        while not self._is_stopping:
            for queue, schedule in self._schedules:
                if due_at[queue, schedule] <= time.monotonic():
                    put = partial(queue.put_periodic, schedule)
                    try:
                        wait_s = await self._through_outages(put, "schedule", lambda: self._is_stopping)
                    except ConditionFailed as problem:  # like a failed job, it must not stop the other jobs
                        log.error("schedule_failed queue=%r reason=%s", queue.name, problem)
                        wait_s = CLOCK_CHECK_S
                    due_at[queue, schedule] = time.monotonic() + min(wait_s or 0, CLOCK_CHECK_S)
            await self._scheduler.wait(min(due_at.values()) - time.monotonic())
