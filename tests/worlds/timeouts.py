"""Makes sure that a test ends after its timeout, so that a hang is reported and the run goes on.

pytest-timeout interrupts a test once. Its clean-up may then wait for the same thread or process again, forever.
The timeout of a test that only computes counts CPU time, since the search runs it at idle priority.
"""

import os
import signal
import time
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path

import pytest
from pytest_timeout import Settings

from tests.worlds.cpu import family_cpu_s, family_wants_cpu

REPEAT_S_MAX = 15.0
SETTINGS = pytest.StashKey[Settings]()
ONLY_COMPUTING = (
    "tests/simulation/*",
    "tests/node/engine/test_*crash.*",
    "tests/node/engine/test_every_fault.*",
    "tests/node/engine/test_late_syncs.*",
    "tests/node/engine/compaction/test_merger.*",
    "tests/node/engine/tablets/test_*_kernel.*",
    "tests/node/replication/test_log.*",
    "tests/node/replication/test_sim.*",
    "tests/shardkv/control/test_planner_goals.*",
)
"""Files whose tests never wait for real time. Their timeouts count CPU time."""


def only_computes(file: str) -> bool:
    return any(fnmatch(file, pattern) for pattern in ONLY_COMPUTING)


class CpuLimit:
    """A limit on the CPU time of this process and its descendants. Time in which they all sleep counts too."""

    def __init__(self, limit_s):
        self._cpu_s_max = family_cpu_s(os.getpid()) + limit_s
        self._asleep_s = 0.0
        self._checked = time.monotonic(), _awake_s()

    def is_exceeded(self):
        before_s, before_awake_s = self._checked
        now_s, awake_s = self._checked = time.monotonic(), _awake_s()
        if not family_wants_cpu(os.getpid()):
            self._asleep_s += min((now_s - before_s) - (awake_s - before_awake_s), REPEAT_S_MAX)
        return family_cpu_s(os.getpid()) + self._asleep_s > self._cpu_s_max


def _awake_s():
    """Return how long this thread has run, or waited for a core."""
    with suppress(OSError):
        running_ns, waiting_ns, _ = Path("/proc/thread-self/schedstat").read_text().split()
        return (int(running_ns) + int(waiting_ns)) / 1e9
    return time.thread_time()


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item, settings):
    """Let each interruption set the timer for the next one.

    With an interval timer, the blocking clients of all tests would poll their sockets, as they do under a profiler.
    """
    result = yield
    item.stash[SETTINGS] = settings
    if settings.method == "signal":
        interrupt = signal.getsignal(signal.SIGALRM)
        limit = CpuLimit(settings.timeout) if only_computes(item.nodeid.partition("::")[0]) else None

        def interrupt_and_repeat(number, frame):
            __tracebackhide__ = True
            signal.setitimer(signal.ITIMER_REAL, min(settings.timeout, REPEAT_S_MAX))
            if limit is None or limit.is_exceeded():
                interrupt(number, frame)

        signal.signal(signal.SIGALRM, interrupt_and_repeat)
    return result


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item):
    """A failure has stopped the timer, but the fixtures need one too."""
    settings = item.stash.get(SETTINGS, None)
    if settings and settings.method == "signal" and not any(signal.getitimer(signal.ITIMER_REAL)):
        item.config.hook.pytest_timeout_set_timer(item=item, settings=settings)
