"""Ends the processes of a search as Ctrl-C would."""

import os
import signal
import subprocess
from collections.abc import Sequence

CLEAN_UP_S_MAX = 120


def interrupt(leaders: Sequence[subprocess.Popen]) -> None:
    """Do what Ctrl-C would do to these process groups, so that their tests stop their clusters."""
    for leader in leaders:
        if leader.poll() is None:
            os.killpg(leader.pid, signal.SIGINT)
    for leader in leaders:
        try:
            leader.wait(CLEAN_UP_S_MAX)
        except subprocess.TimeoutExpired:
            os.killpg(leader.pid, signal.SIGKILL)
            leader.wait()


def stop_on_signals() -> None:
    """Raise KeyboardInterrupt for each signal that ends a run, since none of them reaches the children's sessions."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # as under nohup
        signal.signal(signal.SIGHUP, signal.default_int_handler)
