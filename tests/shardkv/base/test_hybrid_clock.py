import itertools

from hypothesis import given
from hypothesis import strategies as st

from shardkv.base.hybrid_clock import DRIFT_MS_MAX, HybridClock, steady_ms


@given(st.lists(st.integers(0, 10**12), min_size=1))
def test_readings_rise_whatever_the_wall_clock_does(walls: list[int]) -> None:
    clock = HybridClock(iter(walls).__next__)
    readings = [clock.tick() for _ in walls]
    assert all(a < b for a, b in itertools.pairwise(readings))


def test_a_reading_is_above_what_was_observed() -> None:
    clock = HybridClock(lambda: 1_000_000)
    ahead = (1_000_000 + 500) << 16
    clock.observe(ahead)
    assert clock.tick() > ahead


def test_a_peer_with_a_mad_clock_is_not_followed() -> None:
    clock = HybridClock(lambda: 1_000_000)
    clock.observe((1_000_000 + DRIFT_MS_MAX + 1) << 16)
    assert clock.tick() == 1_000_000 << 16


def test_a_second_lasts_a_second_after_the_wall_clock_was_set_back() -> None:
    wall, steady = [5_000.0], [70.0]
    now_ms = steady_ms(1_000_000, lambda: int(wall[0] * 1e9), lambda: int(steady[0] * 1e9))

    def pass_time(seconds: float, *, wall_set_to: float | None = None) -> int:
        steady[0] += seconds
        wall[0] = wall[0] + seconds if wall_set_to is None else wall_set_to
        return now_ms()

    assert now_ms() == 5_000_000
    assert pass_time(1) == 5_001_000
    assert pass_time(1, wall_set_to=9_000) == 9_000_000, "it follows forwards"
    assert pass_time(1, wall_set_to=5_003) == 9_001_000, "and runs on from there"
    assert pass_time(2.5) == 9_003_500
    assert steady_ms(9_003_500, lambda: 0, lambda: 0)() == 9_003_500, "as after a restart"
