"""The thread that the locks of a process share."""

import os
import threading
from functools import partial

import pytest

from shardkv.locks.alarms import call_later
from tests.worlds.waiting import until


def test_alarms_ring_once_unless_they_are_cancelled_and_leave_no_thread():
    rung = []
    cancels = [call_later(delay_s, partial(rung.append, delay_s)) for delay_s in (600, 0.2, 0.01, 0.1)]
    until(lambda: len(rung) == 3)
    cancels[0]()
    until(lambda: all(thread.name != "shardkv-lock-alarms" for thread in threading.enumerate()))
    assert sorted(rung) == [0.01, 0.1, 0.2]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_has_its_own_alarms():
    cancel, rung = call_later(0.2, lambda: None), threading.Event()
    if not (pid := os.fork()):
        call_later(0.2, rung.set)
        os._exit(not rung.wait(30))
    cancel()
    assert os.waitpid(pid, 0)[1] == 0
