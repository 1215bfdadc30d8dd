"""`WaitingRoom`: a server starts only what it can finish in time, and refuses the rest before it has had any effect.

A request waits here for one of two reasons:
  - Its `Stage` is full.
  - Its kind has used its allowance in this tick of the event loop. That is as many rows as keep a tick at about
    TICK_S. Each tick runs all that has started, and all that never waits here: the cluster's own traffic, and an
    operator's calls. So these go first, and a request that waits for a lock costs no other its place.

Invariants: a request that waits here has had no effect since it arrived; it starts or is refused before its deadline,
unless the process is paused. A full stage delays no request for another one.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from math import inf
from typing import Any

from shardkv.transport.loop import Alarm, tick_of
from shardkv.transport.serving.admission.load_limits import overloaded
from shardkv.transport.serving.admission.open_request import AdmittedConnection, OpenRequestOf
from shardkv.transport.serving.admission.stages import Stage
from shardkv.transport.serving.admission.wait_queue import HURRIED_BELOW_S, Caller, WaitQueue, caller_of, timeout_of
from shardkv.wire.frames import Request
from shardkv.wire.operations import WORKS, Work, work_of

TICK_S = 0.05
"""The target length of a tick. A commit takes dozens of ticks, and a heartbeat must be answered within a few."""
STAGED_TICK_S = 0.2
"""The target length of a tick for a limited stage. Its limit mostly keeps ticks short, and small groups cost more."""
IDLE_ROWS = 2048
"""The least allowance while there is CPU time to spare, so that a short burst starts at once."""
ALLOWANCE_MIN = 32
"""The least allowance under load, since ticks can also be long for other reasons."""
ALLOWANCE_MAX = 65_536
CHECK_S = 0.1
"""Longest interval at which waiting requests are checked for their deadlines. The shortest is a tenth of it."""
NEEDED_TICKS = 10
NEEDED_LATENCIES = 2
"""A request starts only with time for this many ticks and latencies of its stage, and for two checks."""
PACE_MIN = 1 / 32
HURRIED_FOR_S = 10.0
"""For this long after a light caller has sent a shorter timeout, groups are shorter by the same share, and each
tick is that share of TICK_S."""
RETRY_AFTER_S = 0.25
WAIT_STEP_MS = 20
"""Waits are rounded down to this, since a router joins only requests with the same time left."""


class WaitingRoom[C: AdmittedConnection]:
    """The requests of one server that have not started. `start` passes requests to its service.

    `name` returns that of the process. `refused` counts the refusals, by the name of their stage.
    """

    def __init__(
        self, start: Callable[[list[OpenRequestOf[C]]], None], name: Callable[[], str], refused: Counter[str]
    ) -> None:
        self._start = start
        self._name = name
        self._loop = asyncio.get_running_loop()
        self._tick = tick_of(self._loop)
        self._queues: dict[Stage, WaitQueue] = {}
        self._by_work: dict[Work | None, WaitQueue] = {}
        self._allowances: dict[float, float] = {TICK_S: IDLE_ROWS, STAGED_TICK_S: IDLE_ROWS}
        """By the length of a tick: the rows of each queue that fit into it."""
        self._dispatched_at = self._scheduled_at = self._loop.time()
        self._was_behind = False
        """Whether the last tick had more requests than its allowance."""
        self.unchecked_rows = 0
        """A server with room to spare may start this many rows without `admit`."""
        self._had_room_to_spare = False
        self._is_dispatch_scheduled = False
        self._check_alarm = Alarm(self._check)
        self._pace = 1.0
        """The share of their usual lengths that ticks and groups may have."""
        self._hurried_at = self._paced_at = self._hurry_fails_until = -inf
        self._refused = refused
        for work in WORKS:
            self.set_stage(work, Stage(work))

    def set_stage(self, work: Work, stage: Stage) -> None:
        """Start the requests of one kind only while this stage has room. Call it before the server listens."""
        if work in self._by_work:
            del self._queues[self._by_work[work].stage]
        self._by_work[work] = self._queues[stage] = WaitQueue(stage, IDLE_ROWS)

    @property
    def is_behind(self) -> bool:
        """Whether requests wait for CPU time."""
        return self._was_behind

    @property
    def is_hurried(self) -> bool:
        """Whether its ticks are shorter than usual, for callers with short timeouts."""
        return self._pace < 1

    def note_short_timeout(self, connection: C, request: Request, now: float) -> None:
        """Report a request with less than HURRIED_BELOW_S. It could not even wait for the end of a usual tick."""
        pace = max(PACE_MIN, timeout_of(request) / HURRIED_BELOW_S)
        if now < self._hurry_fails_until:
            return
        if 0.8 * self._pace < pace and (pace > 1.25 * self._pace or now < self._hurried_at + 1):
            return
        queue = None if connection.has_priority else self._by_work.get(work_of(request))
        # The last step of a heavy caller's long call has little time left too.
        if queue is not None and not queue.by_caller.get(caller_of(connection, request)):
            self._hurried_at = now
            self._set_pace(min(pace, self._pace))

    def _set_pace(self, pace: float) -> None:
        for tick_s, allowed in self._allowances.items():
            self._allowances[tick_s] = max(ALLOWANCE_MIN, allowed * pace / self._pace)
        if not self.is_hurried:
            self._paced_at = self._loop.time()
        self._pace = pace
        for stage in self._queues:
            stage.set_pace(pace)
        self._schedule_dispatch()

    def _review_hurry(self, now: float) -> None:
        """End the hurry once it is not needed. Pause it while the loop lags anyway, as under a CPU quota."""
        shortest_s = self._pace * HURRIED_BELOW_S
        if now > self._paced_at + HURRIED_FOR_S / 5 and self._tick.lag_s > max(TICK_S / 2, shortest_s / 8):
            self._hurry_fails_until = now + HURRIED_FOR_S
        if now < self._hurry_fails_until or now > self._hurried_at + HURRIED_FOR_S:
            self._set_pace(1.0)

    def admit(self, batch: list[OpenRequestOf[C]], now: float) -> list[OpenRequestOf[C]]:
        """Return the requests that start now, and keep the others."""
        if self._had_room_to_spare:
            self._schedule_dispatch()  # more unchecked rows cost less than checking each request
        elif now - self._dispatched_at > CHECK_S:
            self._schedule_dispatch()  # the allowance and the credits may be from a time with less load
        admitted = []
        for opened in batch:
            connection, request = opened.connection, opened.request
            queue = None if connection.has_priority else self._by_work.get(work_of(request))
            if queue is not None:
                rows = opened.rows
                if queue.by_caller or queue.credit <= 0 or queue.rows_left <= 0:
                    caller = caller_of(connection, request)
                    if not queue.lets_pass(caller, opened, rows, now):
                        self._add(queue, caller, opened, rows)
                        continue
                queue.rows_left -= rows
                queue.credit -= queue.stage.amount_of(rows)
            admitted.append(opened)
        return admitted

    def take_back(self, opened: OpenRequestOf[C], stage: Stage) -> None:
        """Keep a request that has had no effect, but turns out to need a full stage. The service gets it again."""
        if stage not in self._queues:
            self._queues[stage] = WaitQueue(stage, IDLE_ROWS)
            stage.set_pace(self._pace)
        self._add(self._queues[stage], caller_of(opened.connection, opened.request), opened, opened.rows)

    def _add(self, queue: WaitQueue, caller: Caller, opened: OpenRequestOf[C], rows: int) -> None:
        if not opened.connection.peer_retries:  # it has sent no deadline: that is ours, and counts from the start
            opened.deadline = None
        opened.wait(None)
        if not queue.by_caller:
            self.unchecked_rows = 0
            queue.choose_order(self._loop.time())
            queue.stage.on_room = self._schedule_dispatch
            self._schedule_dispatch()
        queue.add(caller, opened, rows, self._loop.time())
        self._schedule_check(inf if opened.deadline is None else opened.deadline)

    def _schedule_dispatch(self) -> None:
        if not self._is_dispatch_scheduled:
            self._is_dispatch_scheduled = True
            self._scheduled_at = self._loop.time()
            self._loop.call_soon(self._dispatch)

    def _dispatch(self) -> None:
        """Start the waiting requests for which there is room."""
        now = self._loop.time()
        if self.is_hurried:
            self._review_hurry(now)
        self._renew_allowance(now)
        batch: list[OpenRequestOf[C]] = []
        for stage, queue in [*self._queues.items()]:
            queue.renew_credit(now)
            queue.rows_left = self._allowances[_tick_s_of(stage)]
            if queue.by_caller:
                self._take(queue, now, batch)
        self._was_behind = any(queue.by_caller and queue.credit > 0 for queue in self._queues.values())
        if batch:
            self._start(batch)
        self._is_dispatch_scheduled = False
        is_waiting = False
        for stage, queue in self._queues.items():
            if queue.by_caller:
                is_waiting = True
                stage.note_room()  # after `start`, so that the tasks of this batch count in the next tick
            else:
                stage.on_room = None
        self._had_room_to_spare = not is_waiting and all(map(_has_room_to_spare, self._queues.values()))
        if self._had_room_to_spare:
            self.unchecked_rows = IDLE_ROWS // 2

    def _renew_allowance(self, now: float) -> None:
        """Raise an allowance that was used up in a short tick, and lower it after a long one."""
        elapsed_s, self._dispatched_at = now - self._dispatched_at, now
        is_busy = self._was_behind or self._tick.lag_s > TICK_S / 2 or now - self._scheduled_at > STAGED_TICK_S
        least_left = dict(self._allowances)
        for stage, queue in self._queues.items():
            tick_s = _tick_s_of(stage)
            least_left[tick_s] = min(least_left[tick_s], queue.rows_left)
        for usual_s, allowed in self._allowances.items():
            used = allowed - max(0, least_left[usual_s])
            tick_s = TICK_S * self._pace if self.is_hurried else usual_s
            fitting = used * 2 * tick_s / (tick_s + elapsed_s)
            rows = fitting if elapsed_s > tick_s else max(allowed, fitting)
            if usual_s == STAGED_TICK_S and not used:
                # Nothing has started, so the tick was long for another reason. Smaller groups would only cost more.
                rows = max(rows, min(allowed, IDLE_ROWS))
            self._allowances[usual_s] = min(max(rows, ALLOWANCE_MIN if is_busy else IDLE_ROWS), ALLOWANCE_MAX)

    def _take(self, queue: WaitQueue, now: float, batch: list[OpenRequestOf[C]]) -> None:
        """Add the next requests of a queue to `batch`."""
        needed_s = self._needed_s(queue)
        late: list[OpenRequestOf[C]] = []
        while queue.credit > 0 and queue.rows_left > 0 and (found := queue.pop(now, needed_s, late)):
            opened, rows = found
            _end_wait(opened, now)
            batch.append(opened)
            queue.rows_left -= rows
            queue.credit -= queue.stage.amount_of(rows)
        if late:
            self._refuse(queue, late)

    def _needed_s(self, queue: WaitQueue) -> float:
        needed_s = 2 * CHECK_S + NEEDED_TICKS * self._tick.lag_s + NEEDED_LATENCIES * queue.stage.latency_s
        return needed_s if queue.is_ranked else needed_s / 2  # the end of a burst may just fit

    def _schedule_check(self, deadline: float) -> None:
        now = self._loop.time()
        self._check_alarm.set(now + min(CHECK_S, max(CHECK_S / 10, (deadline - now) / 2)))

    def _check(self) -> None:
        """Refuse the requests that can no longer finish in time."""
        now = self._loop.time()
        for queue in [queue for queue in self._queues.values() if queue.by_caller]:
            late: list[OpenRequestOf[C]] = []
            self._schedule_check(queue.remove_late(now, self._needed_s(queue), late))
            if late:
                self._refuse(queue, late)
            self._schedule_dispatch()  # a stage need not report each way in which it gets room

    def _refuse(self, queue: WaitQueue, late: list[OpenRequestOf[C]]) -> None:
        stage = queue.stage.name
        message = f"{self._name()} has more {stage} than it can finish in time, so it did not start this request."
        refusal = overloaded(message, retry_after_s=RETRY_AFTER_S)
        refusal.detail["behind"] = stage
        if queue.is_ranked and queue in self._by_work.values():  # the other queues concern only some shards or rows
            refusal.detail["lasting"] = True
        self._refused[stage] += len(late)
        for opened in late:
            opened.fail(refusal)


def _has_room_to_spare(queue: WaitQueue) -> bool:
    return queue.rows_left >= IDLE_ROWS and 2 * queue.credit >= queue.stage.limit


def _tick_s_of(stage: Stage) -> float:
    return TICK_S if stage.limit == inf else STAGED_TICK_S


def _end_wait(opened: OpenRequestOf[Any], now: float) -> None:
    """Resume a request with the time that it has left, which a router passes on."""
    opened.resume()
    request = opened.request
    if request.deadline_ms is None:
        return
    if opened.deadline is None:
        opened.deadline = now + request.deadline_ms / 1000
    else:
        waited_ms = request.deadline_ms - int((opened.deadline - now) * 1000)
        request.deadline_ms -= max(0, waited_ms - waited_ms % WAIT_STEP_MS)
