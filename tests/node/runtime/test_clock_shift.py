"""The delay of an answer is not a difference of clocks."""

import pytest

from shardkv_node.runtime.clock_shift import measure_shift


@pytest.mark.parametrize(
    ("ahead_ms", "delays_ms", "expected_ms"),
    [
        (0, [(0, 5000)] * 4, 0),
        (0, [(5000, 0)] * 4, 0),
        (3000, [(5000, 0), (1, 1)], 2999),
        (-3000, [(0, 5000), (1, 1)], -2999),
        (60_000, [(400, 400)] * 4, 59_600),
    ],
)
async def test_only_a_certain_difference_shifts_expiries(ahead_ms, delays_ms, expected_ms):
    now_ms, delays = 10**6, list(delays_ms)

    async def source_time_ms():
        nonlocal now_ms
        there_ms, back_ms = delays.pop(0)
        now_ms += there_ms + back_ms
        return now_ms - back_ms - ahead_ms

    assert await measure_shift(source_time_ms, lambda: now_ms) == expected_ms
    assert not delays
