"""The rests between the steps of the keepers' scans."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from shardkv_node.watch.pace import Pace


@pytest.mark.parametrize(("step_s", "rest_s"), [(0.01, 0), (0.3, 1.7), (60, 0)], ids=["short", "long", "paused"])
async def test_a_step_is_charged_for_its_work_but_not_for_a_pause_of_the_node(step_s, rest_s, monkeypatch):
    pace = Pace()
    clock = Mock(return_value=0)
    pace._loop = Mock(time=clock)
    async with pace.step():
        clock.return_value = step_s
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "sleep", sleep := AsyncMock())
        async with pace.step():
            sleep.assert_awaited_once_with(pytest.approx(rest_s))
