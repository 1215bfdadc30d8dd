"""Long work rests in proportion to its steps, but a pause of the node during a step causes no long rest."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from shardkv.transport.serving.admission.stages import Stage
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv_node.reads.long_calls import LongCalls
from shardkv_node.sizes.service import SizeService
from shardkv_node.watch.rate_limiter import HistoryRateLimiter


@pytest.mark.parametrize(("step_s", "rest_s"), [(0.01, 0), (0.3, 1.7), (60, 0)], ids=["short", "long", "paused"])
async def test_the_scans_for_watches(step_s, rest_s, monkeypatch):
    pace = HistoryRateLimiter()
    clock = Mock(return_value=0)
    pace._loop = Mock(time=clock)
    async with pace.step():
        clock.return_value = step_s
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "sleep", sleep := AsyncMock())
        async with pace.step():
            sleep.assert_awaited_once_with(pytest.approx(rest_s))


@pytest.mark.parametrize(("step_s", "rest_s"), [(0.01, 0.01), (60, 0.25)], ids=["short", "paused"])
async def test_the_scans_for_sizes(step_s, rest_s, monkeypatch):
    sizes = SizeService(Mock(), Mock())
    clock = Mock(return_value=0)
    sizes._loop = Mock(time=clock)
    async with sizes._turn():
        clock.return_value = step_s
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "sleep", sleep := AsyncMock())
        async with sizes._turn():
            sleep.assert_awaited_once_with(rest_s)


@pytest.mark.parametrize(("step_s", "rest_s"), [(0.01, 0.01), (60, 0.25)], ids=["short", "paused"])
async def test_long_calls_beside_other_requests(step_s, rest_s, monkeypatch):
    def call():
        loop.time.return_value = step_s
        yield

    loop = Mock(time=Mock(return_value=0))
    calls = LongCalls(lambda: 1, print, Stage("disk"))
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "get_running_loop", lambda: loop)
        calls.start(OpenRequest(Mock(closed=False), Mock(), None), call())
        step, waiting = loop.call_soon.call_args.args
        step(waiting)
    loop.call_later.assert_called_once_with(rest_s, step)


@pytest.mark.parametrize(("pace", "steps"), [(1, 7), (0.25, 2)], ids=["usual", "hurried"])
async def test_long_calls_catch_up_less_beside_a_short_timeout(pace, steps, monkeypatch):
    def call():
        loop.time.return_value += 0.004
        yield

    loop = Mock(time=Mock(return_value=1))
    calls = LongCalls(lambda: 1, print, Stage("disk"))
    calls.stage.set_pace(pace)
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "get_running_loop", lambda: loop)
        for _ in range(12):
            calls.start(OpenRequest(Mock(closed=False), Mock(), None), call())
        calls._step()
    assert loop.time() == pytest.approx(1 + 0.004 * steps)
