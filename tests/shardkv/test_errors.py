"""The hierarchy of errors, as `except` clauses see it."""

import pickle

import pytest

import shardkv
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
