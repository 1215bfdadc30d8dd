"""The order of `FairQueue`."""

import random
from collections import Counter

from shardkv.transport.serving.admission.fair_queue import FairQueue


def test_a_small_item_passes_the_large_ones_of_many_callers():
    queue = FairQueue()
    for caller in range(32):
        queue.add(caller, 1000, "large")
    queue.pop()
    queue.add("other", 10, "small")
    assert queue.pop() == "small"


def test_callers_get_equal_shares_however_much_they_send_at_once():
    sizes, queue, served = {"many": 100, "large": 900, "small": 7}, FairQueue(), Counter()
    for caller in ["many"] * 32 + ["large"] * 2 + ["small"] * 2:
        queue.add(caller, sizes[caller], caller)
    for _ in range(5000):
        caller = queue.pop()
        served[caller] += sizes[caller]
        queue.add(caller, sizes[caller], caller)
    assert max(served.values()) - min(served.values()) <= max(sizes.values())


def test_a_stream_of_new_callers_does_not_starve_a_large_item():
    queue = FairQueue()
    queue.add("large", 1000, "large")
    served = []
    for caller in range(250):
        queue.add(caller, 10, "small")
        served.append(queue.pop())
    assert "large" in served


def test_items_of_one_caller_keep_their_order():
    rng, queue, left = random.Random(1), FairQueue(), []
    for number in range(2000):
        queue.add(caller := rng.randrange(5), rng.choice([1, 30, 5000]), (caller, number))
        while queue and rng.random() < 0.5:
            left.append(queue.pop())
    left += queue.pop_all()
    assert sorted(left, key=lambda item: item[0]) == sorted(left)
    assert len(left) == 2000 and not queue.callers
