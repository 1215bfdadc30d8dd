"""Whether a split would divide the requests of a shard."""

import random

import pytest

from shardkv.control.balance.load_split import MOVING_KEYS, ONE_KEY, LoadSplit, find_load_split


def judge(key_at, count=400):
    tokens = [key_at(moment) for moment in range(count)]
    return find_load_split(tokens[: count // 2], tokens[count // 2 :])


@pytest.mark.parametrize("seed", range(5))
def test_a_hot_range_is_split_in_the_middle_of_its_requests(seed):
    rng = random.Random(seed)
    split = judge(lambda moment: rng.randrange(9000, 10_000) if moment % 10 else rng.randrange(10_000))
    assert 9300 < split.middle < 9600 and not split.obstacle


def test_no_split_helps_one_hot_key():
    rng = random.Random(1)
    assert judge(lambda moment: 500 if moment % 10 else rng.randrange(1000)) == LoadSplit(obstacle=ONE_KEY)


@pytest.mark.parametrize("direction", [1, -1])
def test_no_split_helps_ascending_or_descending_keys(direction):
    assert judge(lambda moment: direction * moment) == LoadSplit(obstacle=MOVING_KEYS)


def test_two_hot_keys_or_two_ascending_series_are_separated():
    assert judge(lambda moment: b"ab"[moment % 2]).middle == ord("b")
    assert judge(lambda moment: b"%d:%05d" % (moment % 2, moment)).middle == b"1:00001"


def test_a_small_sample_gives_no_verdict():
    assert judge(lambda moment: 7, count=20) == LoadSplit()
