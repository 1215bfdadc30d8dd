"""How long a router tries again."""

from shardkv_router.retry import Wait


def test_no_retry_starts_when_its_answer_would_come_too_late():
    wait = Wait(0, 10_000, answer_by=5)
    assert not wait.is_over(4.9) and wait.is_over(4.98)
    wait.restart(4)
    assert wait.is_over(4.98)


def test_a_short_timeout_still_has_retries():
    assert not Wait(0, 10_000, answer_by=0.04).is_over(0.01)
