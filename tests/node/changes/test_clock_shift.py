"""The delay of an answer is not a difference of clocks."""

import pytest

from shardkv.wire.messages import MoveBegun
from shardkv_node.changes.clock_shift import begin_with_shift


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
    now_ms, delays = 10**6, enumerate(delays_ms, 1)

    async def begin():
        nonlocal now_ms
        number, (there_ms, back_ms) = next(delays)
        now_ms += there_ms + back_ms
        return MoveBegun(number, b"", 0, now_ms - back_ms - ahead_ms)

    begun, shift_ms = await begin_with_shift(begin, lambda: now_ms)
    assert (begun.round, shift_ms) == (len(delays_ms), expected_ms)
