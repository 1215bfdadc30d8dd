"""A frozen event loop fails its test, and a busy one does not."""

import asyncio
import threading
import time

import pytest

from tests.worlds.starvation import LoopStarved, no_starvation


def run_watched(job):
    with asyncio.Runner() as runner, no_starvation(runner.get_loop(), threading.get_ident(), cpu_s_max=0.05):
        runner.run(job)


def test_a_task_that_never_yields_is_stopped_and_named():
    async def frozen(event):
        event.set()
        with pytest.raises(LoopStarved):
            while True:
                await event.wait()

    with pytest.raises(AssertionError, match=r"(?s)starved .* in frozen"):
        run_watched(frozen(asyncio.Event()))


def test_a_task_that_yields_may_compute_for_longer():
    async def busy():
        end = time.thread_time() + 0.25
        while time.thread_time() < end:
            await asyncio.sleep(0)

    run_watched(busy())
