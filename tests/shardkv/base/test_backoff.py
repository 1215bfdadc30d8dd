"""The pause before a retry."""

from shardkv.base.backoff import backoff_s


def test_the_pause_doubles_up_to_its_limit():
    assert [backoff_s(failures, initial_s=0.5, max_s=3) for failures in range(5)] == [0.5, 1, 2, 3, 3]


def test_the_pause_can_grow_more_slowly():
    assert [backoff_s(failures, initial_s=4, max_s=10, growth=1.5) for failures in range(4)] == [4, 6, 9, 10]


def test_a_long_outage_does_not_overflow():
    assert backoff_s(10**6, initial_s=0.001, max_s=3600) == 3600
