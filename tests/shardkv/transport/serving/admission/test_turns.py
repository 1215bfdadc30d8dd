"""The order of `Turns`."""

import random
from collections import Counter

from shardkv.transport.serving.admission.turns import Turns


def test_a_small_item_passes_the_large_ones_of_many_callers():
    turns = Turns()
    for caller in range(32):
        turns.add(caller, 1000, "large")
    turns.pop()
    turns.add("other", 10, "small")
    assert turns.pop() == "small"


def test_callers_get_equal_shares_however_much_they_send_at_once():
    sizes, turns, served = {"many": 100, "large": 900, "small": 7}, Turns(), Counter()
    for caller in ["many"] * 32 + ["large"] * 2 + ["small"] * 2:
        turns.add(caller, sizes[caller], caller)
    for _ in range(5000):
        caller = turns.pop()
        served[caller] += sizes[caller]
        turns.add(caller, sizes[caller], caller)
    assert max(served.values()) - min(served.values()) <= max(sizes.values())


def test_a_stream_of_new_callers_does_not_starve_a_large_item():
    turns = Turns()
    turns.add("large", 1000, "large")
    served = []
    for caller in range(250):
        turns.add(caller, 10, "small")
        served.append(turns.pop())
    assert "large" in served


def test_items_of_one_caller_keep_their_order():
    rng, turns, left = random.Random(1), Turns(), []
    for number in range(2000):
        turns.add(caller := rng.randrange(5), rng.choice([1, 30, 5000]), (caller, number))
        while turns and rng.random() < 0.5:
            left.append(turns.pop())
    left += turns.pop_all()
    assert sorted(left, key=lambda item: item[0]) == sorted(left)
    assert len(left) == 2000 and not turns.callers
