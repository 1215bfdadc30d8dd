"""`Outlook`: which jobs of a queue the workers of one client try next, and when they look again. Pure.

It affects only speed and order: every take is a conditional write. Times in seconds are monotonic.

A *look* scans the first waiting jobs, and keeps a run of them as candidates, so that a busy worker needs one scan for
many takes. The run grows while the workers use it up in time. A lone client starts at the first job. After a collision
with another, it scans more jobs, and starts at a random one. A *sweep* finds the running jobs whose lease has ended.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from contextlib import suppress

from shardkv.errors import UnsupportedFormat
from shardkv.queues.format import QueueKeys

RUN_JOBS_MAX = 400
CANDIDATES_FRESH_S = 0.1
"""After this time a worker looks again, so that slow workers take jobs in order, and notice higher priorities."""
FRESH_FACTOR_MAX = 10
"""Among rivals, a look costs more, and the order is loose anyway, so candidates last up to this much longer."""
SPREAD_MAX = 32
SPREAD_DECAY = 0.75
SCAN_ROWS_MAX = 4000
SWEEP_INTERVAL_S = 1.0
FREELY_SWEPT_JOBS = 32
SWEEP_GAP_PER_JOB_S = 0.001
"""A sweep reads the keys of all running jobs. This gap keeps its share of the time small, however many there are."""
HESITATION_STEP_S = 0.005
HESITATION_MAX_S = 0.05

WaitingRow = tuple[bytes, bytes, int]
"""The key, value and version of a waiting job."""


class Outlook:
    def __init__(self, keys: QueueKeys) -> None:
        self._keys = keys
        self._candidates: list[WaitingRow] = []
        self._fresh_until = -math.inf
        self._run_jobs = 1
        self._used_jobs = 0
        """Of the last run."""
        self._spread = 1.0
        """The number of runs that a look chooses from."""
        self._look_at = -math.inf
        self._sweep_at = -math.inf
        self._sweep_allowed_at = -math.inf
        self.hesitation_s = 0.0
        """The longest pause before an idle worker reacts to a new job. It grows while others are faster, so that a job
        does not make all idle workers send requests."""

    @property
    def wake_at(self) -> float:
        """When an idle worker has a reason to look."""
        return min(self._look_at, self._sweep_at)

    # Looks

    def candidates(self, count: int, now: float) -> list[WaitingRow]:
        """Remove and return `count` candidates from an earlier look, or none."""
        return self._pop(count) if now < self._fresh_until and len(self._candidates) >= count else []

    def start_look(self, count: int, now: float) -> int:
        """Return the number of rows to scan."""
        if now >= self._fresh_until:
            self._run_jobs = self._used_jobs
        elif self._used_jobs + count > self._run_jobs:
            self._run_jobs *= 2
        self._run_jobs = max(count, min(self._run_jobs, RUN_JOBS_MAX, SCAN_ROWS_MAX // int(self._spread)))
        self._used_jobs = 0
        self._candidates = []
        self._fresh_until = now + CANDIDATES_FRESH_S * min(self._spread, FRESH_FACTOR_MAX)
        self._look_at = math.inf
        return min(self._run_jobs * int(self._spread), SCAN_ROWS_MAX) + 1  # one more shows what follows

    def end_look(
        self, rows: list[WaitingRow], count: int, *, now: float, now_us: int, chance: float
    ) -> list[WaitingRow]:
        """Choose among the first waiting jobs, and return up to `count`. `chance`: a random number in [0, 1)."""
        keys = self._keys
        bound = keys.first_not_due(now_us)
        due = [row for row in rows if row[0] < bound]
        if len(due) < len(rows):
            _, next_due_us = keys.place_of(rows[len(due)][0])
            self._look_at = min(self._look_at, now + (next_due_us - now_us) / 1e6)
        if not due:
            return []
        self._look_at = now  # there may be more
        if due[-1][0] > keys.delayed:
            due.sort(key=lambda row: keys.place_of(row[0]))
        first = 0
        if self._spread >= 2:
            first = count * int(chance * math.ceil(self._count_of_top_rank(due) / count))
            first = min(first, max(0, len(due) - count))
        self._candidates = due[first : first + self._run_jobs]
        self._spread = max(1.0, self._spread * SPREAD_DECAY)
        return self._pop(count)

    def _count_of_top_rank(self, due: list[WaitingRow]) -> int:
        def rank_of(row: WaitingRow) -> int:
            return self._keys.place_of(row[0])[0]

        return bisect_right(due, rank_of(due[0]), key=rank_of)

    def _pop(self, count: int) -> list[WaitingRow]:
        chosen = self._candidates[:count]
        del self._candidates[:count]
        self._used_jobs += len(chosen)
        return chosen

    def on_taken(self, lease_ends_at: float) -> None:
        self.hesitation_s = 0.0
        self._sweep_at = min(self._sweep_at, max(lease_ends_at, self._sweep_allowed_at))

    def on_collision(self) -> None:
        """Another client has taken a candidate."""
        self._candidates = []
        self._spread = min(self._spread * 2, SPREAD_MAX)

    def on_outrun(self) -> None:
        """An idle worker has looked in vain."""
        self.hesitation_s = min(2 * self.hesitation_s + HESITATION_STEP_S, HESITATION_MAX_S)

    # News

    def on_new_jobs(self) -> None:
        """Jobs may have become ready, or a take has failed and left them there."""
        self._fresh_until = self._look_at = -math.inf

    def on_changes(self, is_waiting: dict[bytes, bool], *, now: float, now_us: int) -> None:
        """A watch has reported these keys, and whether each still exists."""
        bound = self._keys.first_not_due(now_us)
        if first := min((key for key, exists in is_waiting.items() if exists), default=None):
            due_in_s = 0.0
            if first >= bound:
                with suppress(UnsupportedFormat):  # the look reports it
                    due_in_s = (self._keys.place_of(first)[1] - now_us) / 1e6
            self._look_at = min(self._look_at, now + due_in_s)
        if not all(is_waiting.values()):
            self._expect_leases(now)

    def on_unknown_news(self, now: float) -> None:
        """Anything may have happened, because no watch was running."""
        self._look_at = -math.inf
        self._expect_leases(now)

    def _expect_leases(self, now: float) -> None:
        """Plan a sweep, because another client may have a new lease, of unknown length."""
        self._sweep_at = min(self._sweep_at, max(now, self._sweep_allowed_at) + SWEEP_INTERVAL_S)

    # Sweeps

    def is_sweep_due(self, now: float, *, is_last_chance: bool) -> bool:
        """`is_last_chance`: no job is waiting, and the caller will not wait for one."""
        return now >= min(self._sweep_at, self._sweep_allowed_at + (0 if is_last_chance else SWEEP_INTERVAL_S))

    def start_sweep(self) -> None:
        self._sweep_at = math.inf

    def end_sweep(self, running: int, next_end_s: float, now: float) -> None:
        """`next_end_s`: the time until the first lease ends."""
        self._sweep_allowed_at = now + max(0, running - FREELY_SWEPT_JOBS) * SWEEP_GAP_PER_JOB_S
        self._sweep_at = min(self._sweep_at, max(now + next_end_s, self._sweep_allowed_at))
