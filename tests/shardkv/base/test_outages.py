"""The policy by which workers, imports, exports and backups wait for an outage."""

import pytest

from shardkv import errors
from shardkv.base.outages import PAUSE_INITIAL_S, PAUSE_MAX_S, OutagePolicy

DOWN = errors.ShardUnavailable("Down.")
BUSY = errors.Overloaded("Busy.", detail={"retry_after_ms": 4000})
FROZEN = errors.ReadOnly("Frozen.", detail={"role": "frozen"})


def gives_up(policy, error, now, **options):
    try:
        policy.pause_s(error, now, 0, **options)
    except errors.ShardKVError as raised:
        assert raised is error
        return True
    return False


@pytest.mark.parametrize(
    ("error", "worker_waits", "task_waits"),
    [
        (DOWN, True, True),
        (BUSY, True, True),
        (FROZEN, True, True),
        (errors.OutcomeUnknown("?"), True, True),
        (errors.DiskFull("Full."), True, True),
        (errors.WritesBlocked("Blocked."), True, True),
        (errors.SnapshotLost("Unreached.", detail={"node": "a"}), True, True),
        (errors.KeyspaceFull("Full."), True, False),
        (errors.ReadOnly("A standby.", detail={"role": "standby"}), True, False),
        (errors.StorageError("The disk fails."), True, False),
        (errors.SnapshotLost("Ended."), False, False),
        (errors.UnsupportedFormat("Too new."), False, False),
        (errors.AuthError("No."), False, False),
    ],
)
def test_only_a_caller_without_a_limit_waits_for_an_operator(error, worker_waits, task_waits):
    assert gives_up(OutagePolicy(), error, 0) != worker_waits
    assert gives_up(OutagePolicy(10), error, 0) != task_waits
    assert gives_up(OutagePolicy(fatal=(type(error),)), error, 0)


def test_pauses_grow_differ_between_callers_and_respect_the_server():
    policy = OutagePolicy()
    pauses = [policy.pause_s(DOWN, 1e6 * number, 0) for number in range(2000)]
    assert pauses == sorted(pauses) and (pauses[0], pauses[-1]) == (PAUSE_INITIAL_S, PAUSE_MAX_S)
    assert policy.pause_s(DOWN, 0, 1) == PAUSE_MAX_S / 2
    assert [policy.pause_s(BUSY, 0, chance) for chance in (0, 1)] == [4, 6]


def test_the_last_attempt_is_at_the_limit_which_a_reset_starts_again():
    policy = OutagePolicy(10)
    assert not gives_up(policy, DOWN, 100)
    assert policy.pause_s(DOWN, 109.99, 0) == pytest.approx(0.01)
    assert gives_up(policy, DOWN, 110)
    policy.reset()
    assert policy.pause_s(DOWN, 200, 0) == PAUSE_INITIAL_S
    assert gives_up(OutagePolicy(10), DOWN, 100, started_at=90)


@pytest.mark.parametrize("outlasts", [True, False])
def test_an_overload_starts_the_limit_again(outlasts):
    policy = OutagePolicy(10, outlasts_overload=outlasts)
    assert not gives_up(policy, DOWN, 0)
    assert gives_up(policy, BUSY, 100) == gives_up(policy, DOWN, 200) == (not outlasts)
    assert gives_up(policy, DOWN, 210)


def test_a_switch_of_sites_has_its_own_limit():
    policy = OutagePolicy(10, switch_limit_s=100)
    assert [gives_up(policy, FROZEN, now) for now in (0, 99, 100)] == [False, False, True]


def test_a_pause_that_the_caller_needs_must_fit_into_the_limit():
    assert OutagePolicy(10).pause_s(DOWN, 0, 0, least_s=9) == 9
    assert gives_up(OutagePolicy(10), DOWN, 0, least_s=11)
