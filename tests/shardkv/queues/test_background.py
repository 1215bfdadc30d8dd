"""The generated code relies on both forms of a wakeup behaving alike."""

import asyncio
import math
import time

import pytest

from shardkv.queues.aio.background import AsyncWakeup
from shardkv.queues.blocking.background import Wakeup


@pytest.mark.parametrize("kind", [AsyncWakeup, Wakeup])
async def test_a_wakeup_is_set_only_by_set_and_until_clear(kind):
    wakeup = kind()

    async def time_of_wait(seconds):
        started = time.monotonic()
        if (waiting := wakeup.wait(seconds)) is not None:
            await waiting
        return time.monotonic() - started

    await time_of_wait(0)
    assert await time_of_wait(0.02) > 0.015
    wakeup.set()
    await time_of_wait(math.inf)
    await time_of_wait(math.inf)
    wakeup.clear()
    assert await time_of_wait(0.02) > 0.015


async def test_other_tasks_run_during_a_wait_that_ends_at_once():
    wakeup, ran = AsyncWakeup(), []
    wakeup.set()
    asyncio.get_running_loop().call_soon(ran.append, True)
    await wakeup.wait(math.inf)
    assert ran
