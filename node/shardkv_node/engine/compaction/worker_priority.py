"""`IdlePriority`: lets a worker process use only the CPU time that nothing else wants, for as long as it gets some.

At any niceness, a worker keeps its core for a whole time slice, while the requests of its node wait. With the policy
SCHED_IDLE of Linux it gives way at once, but beside one busy program it gets 0.3% of a core. So a thread watches it.

Invariant: a worker that starves for a second returns to its niceness, or is killed, so that its job is retried. Only
a privileged process may do the former. A killed one needs a core even to exit, so nothing waits for that.
"""

import subprocess
import threading
from collections.abc import Callable

from shardkv.base.system import core_use, enter_idle_policy, leave_idle_policy
from shardkv_node.engine.files.threads import start_thread

CHECK_INTERVAL_S = 0.25
STARVED_CHECKS = 4
STARVED_SHARE = 1 / 20
"""A worker starves if it wants a core at that many checks in a row, and gets less than this share of one."""


class IdlePriority:
    """The priority of one worker. It stays unchanged on systems without that policy.

    `on_starved` is called at most once, from another thread.
    """

    def __init__(self, process: subprocess.Popen[bytes], on_starved: Callable[[], None]) -> None:
        self._process = process
        self._on_starved = on_starved
        self._ended = threading.Event()
        self.is_abandoned = False
        """Whether the worker was killed with this priority."""
        try:
            core_use(process.pid)  # a worker that cannot be watched must not starve
            if start_thread(self._watch, "shardkv-worker-watch") is not None:
                enter_idle_policy(process.pid)
        except OSError:
            self._ended.set()

    def end(self) -> None:
        """Stop watching, and raise the priority. If that is not allowed, kill the worker."""
        if not self._ended.is_set() and self._process.returncode is None and not leave_idle_policy(self._process.pid):
            self._process.kill()
            self.is_abandoned = True
        self._ended.set()

    def _watch(self) -> None:
        waiting: list[float] = []  # its CPU time at the latest checks at which it wanted a core
        while not self._ended.wait(CHECK_INTERVAL_S):
            try:
                cpu_s, wants_core = core_use(self._process.pid)
            except OSError:  # the node may be out of descriptors for a moment
                continue
            waiting = [*waiting[-STARVED_CHECKS:], cpu_s] if wants_core else []
            if len(waiting) > STARVED_CHECKS and cpu_s - waiting[0] < STARVED_SHARE * STARVED_CHECKS * CHECK_INTERVAL_S:
                self._on_starved()
                self.end()
