"""The queue of claims, against a plain statement of its rules."""

import random
from itertools import combinations

import pytest

from shardkv_node.writes.claims.queue import Claim, ClaimQueue, Purpose

KEYS = [bytes([letter]) for letter in b"abcdef"]


def covered(claim):
    in_ranges = {key for key in KEYS for start, stop in claim.ranges if start <= key and (stop is None or key < stop)}
    return claim.shared | claim.exclusive | in_ranges


def excludes(one, other):
    purposes = {one.purpose, other.purpose}
    if purposes in ({Purpose.WRITE}, {Purpose.CUT, Purpose.RESERVATION}):
        return False
    if one.owner and one.owner == other.owner and Purpose.RESERVATION in purposes:
        return False
    return bool(one.exclusive & covered(other) or other.exclusive & covered(one))


def random_claim(rng):
    purpose, (start, stop) = rng.choice([*Purpose]), sorted(rng.sample(KEYS, 2))
    ranges = [(start, rng.choice([stop, None]))]
    if purpose is Purpose.CUT:
        return Claim(purpose, 1, ranges=ranges)
    shared, exclusive = ({*rng.sample(KEYS, rng.randrange(3))} for _ in range(2))
    if purpose is Purpose.WRITE:
        return Claim(purpose, 1, shared, exclusive)
    waits = purpose is Purpose.RESERVATION or rng.random() < 0.5
    return Claim(purpose, 1, shared, exclusive, ranges[: rng.randrange(2)], rng.choice([b"", b"1", b"2"]), waits)


@pytest.mark.parametrize("seed", range(3))
def test_granted_claims_never_clash_and_every_waiting_one_gets_its_turn(seed):
    rng, queue, waited = random.Random(seed), ClaimQueue(), 0
    for _ in range(400):
        granted = [claim for claim in queue if claim.is_granted]
        if rng.random() < 0.55:
            claim, earlier = random_claim(rng), [*queue.waiting]
            may_pass = claim.purpose is Purpose.CUT or queue.reservations_of(claim.owner)
            decision = queue.add(claim)
            waited += decision is None
            assert decision is not False or not claim.waits
            assert not decision or may_pass or not any(excludes(claim, other) for other in earlier)
        elif granted:
            queue.remove(rng.choice(granted))
            queue.advance()
        granted = [claim for claim in queue if claim.is_granted]
        assert not any(excludes(*pair) for pair in combinations(granted, 2))
        assert granted or not queue.waiting
    assert waited > 50


def test_a_lock_that_does_not_wait_still_waits_for_one_that_is_ending():
    queue, (holder, first, second) = (
        ClaimQueue(),
        (Claim(Purpose.LOCK, 1, exclusive={b"k"}, waits=False) for _ in "123"),
    )
    assert (queue.add(holder), queue.add(first), first.obstacle) == (True, False, b"k")
    holder.is_ending = True
    assert queue.add(second) is None
    queue.remove(holder)
    assert queue.advance() == [(second, True)]


def test_the_reservation_of_an_earlier_call_passes_later_ones_but_no_plain_write():
    queue, write = ClaimQueue(), Claim(Purpose.WRITE, 1, exclusive={b"k"})
    calls = {at: Claim(Purpose.RESERVATION, 1, exclusive={b"k"}, called_at=at) for at in (9, 5, 7, 3, 6, 1)}
    for at in (9, 5, 7, 3, 6):
        queue.add(calls[at])
    assert [claim.called_at for claim in queue] == [9, 3, 5, 6, 7]
    queue.add_write(write)
    queue.add(calls[1])
    assert [*queue.waiting] == [calls[3], write, calls[1], calls[5], calls[6], calls[7]]


@pytest.mark.parametrize("seed", range(3))
def test_no_claim_waits_without_a_reason(seed):
    rng, queue = random.Random(seed), ClaimQueue()
    for _ in range(300):
        if rng.random() < 0.55:
            queue.add(random_claim(rng))
        elif claims := [*queue]:
            queue.remove(rng.choice(claims))
        queue.advance()
        rivals = [claim for claim in queue if claim.is_granted]
        for claim in queue.waiting:
            cuts = [other for other in rivals if other.purpose is Purpose.CUT]  # these also stop reservations
            assert any(excludes(claim, other) for other in rivals) or any(map(claim.clash, cuts))
            rivals.append(claim)


@pytest.mark.parametrize("writes", [False, True])
def test_the_claims_on_a_hot_key_are_not_all_compared_with_each_other(writes, monkeypatch):
    clash, comparisons = Claim.clash, []
    monkeypatch.setattr(Claim, "clash", lambda one, other: comparisons.append(1) or clash(one, other))
    queue, count = ClaimQueue(), 200
    for number in range(count):
        exclusive = {b"hot"} if writes or not number else set()
        queue.add(Claim(Purpose.RESERVATION, 1, {b"hot"}, exclusive, owner=b"%d" % number))
    while queue:
        queue.remove(next(iter(queue.holders)))
        queue.advance()
    assert len(comparisons) < 5 * count
