"""The hierarchy of errors, as `except` clauses see it."""

import pickle

import pytest

import shardkv
from shardkv.base.outages import will_pass
from shardkv.errors import BY_CODE, from_wire


def test_try_again_catches_exactly_the_temporary_refusals():
    caught = {kind for kind in BY_CODE.values() if issubclass(kind, shardkv.TryAgain)}
    retriable = {kind for kind in BY_CODE.values() if kind.retriable}
    assert caught == retriable | {
        shardkv.TryAgain,
        shardkv.DeadlineExceeded,
        shardkv.LockHeld,
        shardkv.KeyspaceFull,
        shardkv.ReadOnly,
    }


@pytest.mark.parametrize(("code", "base"), [("lock_held", "ConditionFailed"), ("disk_full", "StorageError")])
def test_an_error_with_two_bases_keeps_its_code_through_the_wire_and_a_pickle(code, base):
    error = pickle.loads(pickle.dumps(from_wire(code, "No.", {"shard": 1}, "Wait.")))
    assert isinstance(error, shardkv.TryAgain) and isinstance(error, getattr(shardkv, base))
    assert (error.code, error.detail, str(error)) == (code, {"shard": 1}, "No. Wait.")


def test_a_failing_flush_is_temporary_and_keeps_the_code_of_a_storage_error():
    blocked, other = (from_wire("storage", "No.", detail, "") for detail in ({"temporary": True}, {}))
    assert type(pickle.loads(pickle.dumps(blocked))) is shardkv.WritesBlocked and type(other) is shardkv.StorageError
    assert isinstance(blocked, shardkv.TryAgain) and (blocked.code, blocked.retriable) == ("storage", False)
    assert will_pass(blocked) and not will_pass(other)
