"""`ProcessTree`: the processes that this one starts, and all that those start in turn.

On Linux, this process inherits the descendants whose parent ends, so none escapes, not even a daemon. Elsewhere, the
tree knows only the processes that it has seen while their parent lived.
"""

import os
import time
from contextlib import suppress

import psutil

from shardkv.base.system import inherit_orphans

POLL_INTERVAL_S = 0.01


class ProcessTree:
    """The descendants of this process, except for the children that it has now and their descendants."""

    def __init__(self) -> None:
        self._me = psutil.Process()
        self._earlier = set(self._me.children())
        self._known: set[psutil.Process] = set()
        self.inherits_orphans = inherit_orphans(enabled=True)
        """If False, call `running` often."""

    def close(self) -> None:
        inherit_orphans(enabled=False)

    def running(self) -> set[psutil.Process]:
        """Return the processes of the tree that have not ended."""
        found: set[psutil.Process] = set()
        for root in [*set(self._me.children()) - self._earlier, *self._known]:
            if root not in found:
                with suppress(psutil.Error):
                    found.update([root, *root.children(recursive=True)])
        self._known = set(filter(_is_alive, found))
        return self._known

    def terminate(self) -> None:
        """Send SIGTERM to all processes."""
        for process in self.running():
            with suppress(psutil.Error):
                process.terminate()

    def kill(self) -> None:
        """Kill all processes, and wait for their end, also for that of another user's, which cannot be killed."""
        while processes := self.running() or self.running():  # one may fork and end during the first search
            for process in processes:
                with suppress(psutil.Error):
                    process.kill()
            time.sleep(POLL_INTERVAL_S)


def _is_alive(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return False


def reap_children() -> dict[int, int]:
    """Reap all ended children. Returns their exit codes by pid, negative for a signal."""
    codes = {}
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            codes[ended[0]] = os.waitstatus_to_exitcode(ended[1])
    return codes
