"""When a dead process comes back: a table of deaths and what follows."""

import pytest

from shardkv.launcher.supervisor import RestartPolicy, describe_exit
from shardkv.servers.config import LauncherSection

SECTION = LauncherSection(
    restart_first_ms=100, restart_most_ms=10_000, crash_loop_starts=4, crash_loop_window_ms=60_000
)


def pauses(times: list[float], *, served: bool) -> list[float]:
    restarts = RestartPolicy(SECTION)
    verdicts = [(now, restarts.on_crash(now, 1, served=served)) for now in times]
    return [round(verdict.restart_at - now, 3) for now, verdict in verdicts]


def test_a_process_that_never_serves_waits_twice_as_long_each_time() -> None:
    assert pauses([1, 2, 3, 4, 5, 6, 7, 8, 9], served=False) == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 10, 10]


def test_a_process_that_served_is_back_within_a_second() -> None:
    assert pauses([1, 2, 3, 4, 5, 6, 7], served=True) == [0.1, 0.2, 0.4, 0.8, 1, 1, 1]


def test_old_deaths_are_forgotten() -> None:
    assert pauses([1, 2, 3, 63.5], served=False) == [0.1, 0.2, 0.4, 0.1]


def test_many_deaths_in_a_short_time_are_a_crash_loop_and_the_trying_goes_on() -> None:
    restarts = RestartPolicy(SECTION)
    loops = [restarts.on_crash(now, -9, served=True) for now in (1.0, 2.0, 3.0, 4.0)]
    assert [verdict.state for verdict in loops] == ["restarting", "restarting", "restarting", "crash loop"]
    assert loops[-1].restart_at == 4.8
    assert restarts.count == 4
    assert restarts.stable_at() == 4 + 2 * 1


@pytest.mark.parametrize("exit_code", [2, 4])
def test_what_a_start_is_not_likely_to_help_is_tried_again_after_the_longest_pause(exit_code: int) -> None:
    restarts = RestartPolicy(SECTION)
    for now in (1.0, 20.0):
        verdict = restarts.on_crash(now, exit_code, served=False)
        assert (verdict.state, verdict.restart_at) == ("failed", now + 10)


@pytest.mark.parametrize("exit_code", [0, 1, 3, -11, None])
def test_every_other_end_is_followed_by_a_start_at_once(exit_code: int | None) -> None:
    assert RestartPolicy(SECTION).on_crash(1.0, exit_code, served=True).restart_at == 1.1


def test_endings_in_words() -> None:
    assert [describe_exit(code) for code in (1, -9, None)] == [
        "exited with code 1",
        "was killed by signal 9",
        "ended",
    ]
