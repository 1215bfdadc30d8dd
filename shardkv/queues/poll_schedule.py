"""`PollSchedule`: when the idle workers of one client should ask a queue for jobs again. Pure. Seconds are monotonic.

A *look* asks the node for the first ready jobs. A *sweep* finds the running jobs whose lease has ended.
"""

import math
from contextlib import suppress

from shardkv.errors import UnsupportedFormat
from shardkv.queues.format import QueueKeys

SWEEP_INTERVAL_S = 1.0
FREELY_SWEPT_JOBS = 32
SWEEP_GAP_PER_JOB_S = 0.001
"""A sweep reads the keys of all running jobs. This gap keeps its share of the time small, however many there are."""


class PollSchedule:
    def __init__(self, keys: QueueKeys) -> None:
        self._keys = keys
        self._look_at = math.inf
        self._looks: dict[object, float] = {}
        """The looks in progress, each with the earliest time for which news has asked since its start."""
        self._sweep_at = math.inf
        self._sweep_allowed_at = -math.inf
        self._is_sweeping = False

    @property
    def wake_at(self) -> float:
        """When an idle worker has a reason to look."""
        return self._look_at if self._is_sweeping else min(self._look_at, self._sweep_at)

    # Looks

    def start_look(self) -> object:
        look = object()
        self._looks[look] = math.inf
        return look

    def end_look(self, look: object, again_at: float) -> None:
        """`again_at`: when the queue may have a ready job, by what this look has seen."""
        self._look_at = min(self._looks.pop(look), again_at)

    def due_at(self, waiting_key: bytes, *, now: float, now_us: int) -> float:
        """Return when a waiting job can be taken."""
        if waiting_key >= self._keys.first_not_due(now_us):
            with suppress(UnsupportedFormat):  # no job has this key, so there is nothing to wait for
                return now + (self._keys.place_of(waiting_key)[1] - now_us) / 1e6
            return math.inf
        return now

    def on_taken(self, lease_ends_at: float) -> None:
        self._sweep_at = min(self._sweep_at, max(lease_ends_at, self._sweep_allowed_at))

    # News

    def on_new_jobs(self, ready_at: float = -math.inf) -> None:
        """Jobs may be ready from this time on."""
        self._look_at = min(self._look_at, ready_at)
        for look, earlier in self._looks.items():
            self._looks[look] = min(earlier, ready_at)

    def on_changes(self, is_waiting: dict[bytes, bool], *, now: float, now_us: int) -> None:
        """A watch has reported these keys, and whether each still exists."""
        if first := min((key for key, exists in is_waiting.items() if exists), default=None):
            self.on_new_jobs(self.due_at(first, now=now, now_us=now_us))
        if not all(is_waiting.values()):
            self._expect_leases(now)

    def on_unknown_news(self, now: float) -> None:
        """Anything may have happened, because no watch was running."""
        self.on_new_jobs()
        self._expect_leases(now)

    def _expect_leases(self, now: float) -> None:
        """Plan a sweep, because another client may have a new lease, of unknown length."""
        self._sweep_at = min(self._sweep_at, max(now, self._sweep_allowed_at) + SWEEP_INTERVAL_S)

    # Sweeps

    def start_sweep(self, now: float, *, is_last_chance: bool) -> bool:
        """Start a sweep if one is due. `is_last_chance`: no job is waiting, and the caller will not wait for one."""
        due_at = min(self._sweep_at, self._sweep_allowed_at + (0 if is_last_chance else SWEEP_INTERVAL_S))
        if self._is_sweeping or now < due_at:
            return False
        self._is_sweeping = True
        self._sweep_at = math.inf
        return True

    def end_sweep(self, running: int, next_end_s: float, now: float) -> None:
        """`next_end_s`: the time until the first lease ends."""
        self._is_sweeping = False
        self._sweep_allowed_at = now + max(0, running - FREELY_SWEPT_JOBS) * SWEEP_GAP_PER_JOB_S
        self._sweep_at = min(self._sweep_at, max(now + next_end_s, self._sweep_allowed_at))
