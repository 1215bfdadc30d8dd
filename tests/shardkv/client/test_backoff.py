"""Pauses between tries: they grow, they differ, they honour what an overloaded process asks for, they fit the time."""

import pytest

from shardkv.client.core.calls import WriteCall, complete
from shardkv.client.core.long_task_retry import OverloadRetry
from shardkv.client.core.outcome import ConnectionLost, Outcome
from shardkv.client.core.retries import PAUSE_INITIAL_S, PAUSE_MAX_S, Attempts, SessionPool, pause_s, retry_after_s
from shardkv.client.core.watch_groups import WatchGroup
from shardkv.errors import DeadlineExceeded, Draining, OutcomeUnknown, Overloaded
from shardkv.wire.checks import PUT
from shardkv.wire.frames import Write, Written


def test_pauses_grow_up_to_the_most_and_differ() -> None:
    longest = [pause_s(attempt, 1.0, left_s=100, needed_s=0) for attempt in range(20)]
    assert longest[0] == PAUSE_INITIAL_S
    assert longest == sorted(longest, key=lambda pause: pause or 0)
    assert longest[-1] == PAUSE_MAX_S
    assert pause_s(3, 0.0, left_s=100, needed_s=0) != pause_s(3, 0.9, left_s=100, needed_s=0)


@pytest.mark.parametrize("chance", [0.0, 0.5, 0.99])
def test_what_was_asked_for_is_waited_and_not_by_all_alike(chance: float) -> None:
    pause = pause_s(0, chance, left_s=100, needed_s=0, retry_after_s=2.0)
    assert pause == 2.0 * (1 + chance / 2)


def test_a_shorter_wait_than_the_usual_one_shortens_nothing() -> None:
    assert pause_s(10, 1.0, left_s=100, needed_s=0, retry_after_s=0.02) == PAUSE_MAX_S


def test_a_wait_that_does_not_fit_is_shortened() -> None:
    assert pause_s(0, 0.5, left_s=1.2, needed_s=0.2, retry_after_s=5.0) == 0.5
    assert pause_s(0, 0.5, left_s=0.2, needed_s=0.2, retry_after_s=5.0) is None


def test_the_longest_wait_of_several_refusals_counts() -> None:
    errors = [
        None,
        Draining("Away."),
        Overloaded("Full.", detail={"retry_after_ms": 250}),
        Overloaded("Fuller.", detail={"retry_after_ms": 1500, "shard": 3}),
        Overloaded("Odd.", detail={"retry_after_ms": "soon"}),
    ]
    assert retry_after_s(errors) == 1.5
    assert retry_after_s([Draining("Away.")]) == 0
    assert retry_after_s([]) == 0


BEHIND = Overloaded("Behind.", detail={"retry_after_ms": 250, "behind": "writes"})


def full_for(milliseconds: int) -> Overloaded:
    return Overloaded("Full.", detail={"retry_after_ms": milliseconds})


def run_write(
    *outcomes: Outcome, answer_s: float = 0.001, oversleep_s: float = 0.0, overload_retry: OverloadRetry | None = None
) -> tuple[list[float], type]:
    """Return when a write with a timeout of 5 s is sent, and the class of its error. The last outcome repeats."""
    call = WriteCall(Write(0, 0, 0, None, b"", 0, PUT, [b"k"], [b"v"]))
    attempts = Attempts([call], SessionPool(), 5.0, 5.0, overload_retry)
    now = 0.0
    sent_at: list[float] = []
    while window := attempts.window():
        call.request()
        complete(call, outcomes[min(len(sent_at), len(outcomes) - 1)])
        sent_at.append(now)
        now += answer_s
        now += attempts.on_exchanged(window, now) + oversleep_s
        attempts.on_paused(now)
    return sent_at, type(call.error)


def test_a_pause_is_kept_although_it_takes_most_of_the_timeout() -> None:
    sent_at, _ = run_write(full_for(4000))
    assert 4 <= sent_at[1] < 4.5


def test_a_pause_beyond_the_deadline_leaves_two_retries_with_time_for_an_answer() -> None:
    (_, second, last), error = run_write(full_for(5000))
    assert 1 < second < 4 < last < 4.7
    assert error is Overloaded


def test_a_write_that_has_waited_at_a_server_is_not_sent_again_with_less_time() -> None:
    assert run_write(BEHIND, answer_s=3) == ([0], Overloaded)


def test_early_refusals_of_a_server_that_is_behind_get_few_retries() -> None:
    sent_at, _ = run_write(BEHIND)
    assert 3 <= len(sent_at) <= 4
    assert sent_at[-1] <= 2.5


def test_nothing_is_sent_after_a_pause_that_ends_too_late() -> None:
    assert run_write(full_for(20), oversleep_s=4.9) == ([0], Overloaded)


def test_refusals_do_not_hide_that_an_earlier_copy_may_have_been_applied() -> None:
    assert run_write(ConnectionLost("Cut.", sent=True), BEHIND)[1] is OutcomeUnknown


def test_a_long_task_outlasts_an_overload_with_its_late_answers_but_no_other_outage() -> None:
    silence = ConnectionLost("No answer.", sent=True, timed_out=True)
    overload = [BEHIND, silence, DeadlineExceeded("Late.")] * 300
    assert run_write(*overload, Written(0, 0), answer_s=5, overload_retry=OverloadRetry())[1] is type(None)
    assert run_write(BEHIND, silence, answer_s=5, overload_retry=OverloadRetry())[1] is OutcomeUnknown
    assert run_write(BEHIND, Draining("Away."), overload_retry=OverloadRetry())[1] is Draining
    assert run_write(*overload, Written(0, 0), answer_s=5, overload_retry=OverloadRetry(ends_at=0))[1] is not type(None)


def test_a_watch_keeps_the_pause_too() -> None:
    group = WatchGroup([])
    group.pause(0, at_least_s=4)
    assert 4 <= group.due_at <= 6
