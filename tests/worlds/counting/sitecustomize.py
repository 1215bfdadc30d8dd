"""Counts calls of Python functions. Python runs this file when a process starts that has its folder in PYTHONPATH.

On SIGUSR1 the process begins to count, on SIGUSR2 it writes the counts, by function, to CALLS_DIRECTORY/<pid>.
"""

import collections
import json
import os
import signal
import sys
from types import FrameType
from typing import Any

calls: collections.Counter[str] = collections.Counter()
earlier: list[collections.Counter[str]] = []
"""In a server, the calls from each arrival of a request to the next one."""
timers: list[FrameType] = []
"""The timer of asyncio that is running. On a busy machine, periodic ones run as often as the operations."""


def count(frame: FrameType, event: str, argument: Any) -> None:
    if timers:
        if event == "return" and frame is timers[0]:
            timers.clear()
    elif event == "call":
        code = frame.f_code
        if code.co_qualname == "Handle._run" and type(frame.f_locals["self"]).__name__ == "TimerHandle":
            timers.append(frame)
            return
        if code.co_qualname == "FrameConnection.data_received":
            earlier.append(calls.copy())
            calls.clear()
        calls[f"{os.path.basename(code.co_filename)}:{code.co_qualname}"] += 1


def begin(*_: object) -> None:
    calls.clear()
    earlier.clear()
    timers.clear()
    sys.setprofile(count)


def without_bursts() -> dict[str, int]:
    """Count each function with its usual calls for a request. The timers of uvloop add many calls to a few requests."""
    counts = collections.defaultdict(list)
    for request in (*earlier, calls):
        for name, number in request.items():
            counts[name].append(number)
    return {name: len(each) * sorted(each)[(len(each) - 1) // 2] for name, each in counts.items()}


def end(*_: object) -> None:
    sys.setprofile(None)
    path = os.path.join(os.environ["CALLS_DIRECTORY"], str(os.getpid()))
    with open(path + ".new", "w") as file:
        json.dump(without_bursts(), file)
    os.rename(path + ".new", path)


if "CALLS_DIRECTORY" in os.environ:
    signal.signal(signal.SIGUSR1, begin)
    signal.signal(signal.SIGUSR2, end)
