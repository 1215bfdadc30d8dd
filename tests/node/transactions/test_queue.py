"""The queue of claims, against a plain statement of its rules."""

import random
import sys
from itertools import combinations

import pytest

from shardkv_node.writes.claims import index
from shardkv_node.writes.claims.index import RangeIndex
from shardkv_node.writes.claims.queue import Claim, ClaimQueue, Purpose
from tests.cases import seeds

KEYS = [bytes([letter]) for letter in b"abcdef"]


def covered(claim):
    in_ranges = {key for key in KEYS for start, stop in claim.ranges if start <= key and (stop is None or key < stop)}
    return claim.shared | claim.exclusive | in_ranges


def excludes(one, other):
    purposes = {one.purpose, other.purpose}
    if purposes in ({Purpose.WRITE}, {Purpose.BARRIER, Purpose.RESERVATION}):
        return False
    if one.owner and one.owner == other.owner and Purpose.RESERVATION in purposes:
        return False
    return bool(one.exclusive & covered(other) or other.exclusive & covered(one))


def random_claim(rng):
    purpose, (start, stop) = rng.choice([*Purpose]), sorted(rng.sample(KEYS, 2))
    ranges = [(start, rng.choice([stop, None]))]
    if purpose is Purpose.BARRIER:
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
            may_pass = claim.purpose is Purpose.BARRIER or queue.reservations_of(claim.owner)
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
            barriers = [other for other in rivals if other.purpose is Purpose.BARRIER]  # these also stop reservations
            assert any(excludes(claim, other) for other in rivals) or any(map(claim.clash, barriers))
            rivals.append(claim)


def blocks(other, claim):
    """Return whether `other`, which is granted or ahead, is in the way of `claim`."""
    if claim.purpose is Purpose.BARRIER and (other.purpose is Purpose.RESERVATION or not other.is_granted):
        return False
    is_ignored = (other.is_in_doubt and not other.is_granted) or claim.purpose is other.purpose is Purpose.WRITE
    return not is_ignored and bool(claim.clash(other))


def history(seed):
    """Yield the state of a queue after each random step, and check it by comparing all claims."""
    rng, queue, names = random.Random(seed), ClaimQueue(), {}
    for number in range(500):
        step, locks = rng.random(), [*queue.locks()]
        if step < 0.55 and len(queue.waiting) < 25:
            claim = random_claim(rng)
            if rng.random() < 0.4:
                key = rng.choice(KEYS[:2])
                claim = Claim(Purpose.LOCK, 1, set(), {key}, added=frozenset([key]), elsewhere=claim)
            names[claim], claim.called_at = number, rng.random()
            assert {*filter(claim.clash, queue)} <= {*queue.against(claim)}
            (queue.add_write if claim.purpose is Purpose.WRITE and queue.blocks_write(claim) else queue.add)(claim)
        elif step < 0.65 and locks:
            lock = rng.choice(locks)
            lock.is_in_doubt = not lock.is_in_doubt
            queue.reconsider(lock)
        elif step < 0.7 and locks and not locks[-1].has_shared:
            locks[-1].stop_sharing()
        elif queue:
            queue.remove(rng.choice([*queue][: rng.choice([2, 50])]))
        queue.advance()
        queue.check_invariants(is_advanced=True)
        claims = [*queue]
        for claim in queue.waiting:
            assert any(blocks(other, claim) for other in claims[: claims.index(claim)])
            assert claim.is_in_doubt == any(lock.is_in_doubt and claim.clash(lock) for lock in queue.holders)
        yield [(names[each], each.is_granted, each.has_shared) for each in claims]


@pytest.mark.parametrize("seed", seeds(2, long=40))
def test_the_index_changes_no_decision(seed, monkeypatch):
    monkeypatch.setattr(index, "UNINDEXED_MAX", 1000)
    expected = [*history(seed)]
    monkeypatch.setattr(index, "UNINDEXED_MAX", seed % 2 * 4)
    assert [*history(seed)] == expected


def test_the_index_of_ranges_finds_exactly_those_around_a_key():
    rng, ranges, spans = random.Random(0), RangeIndex(), set()
    for _ in range(600):
        key, *ends = (bytes(rng.choices(b"\0a\xff", k=rng.randrange(4))) for _ in range(3))
        span = min(ends), rng.choice([max(ends), max(ends), None])
        (ranges.remove if span in spans else ranges.add)(span)
        spans ^= {span}
        assert {*ranges.containing(key)} == {(a, b) for a, b in spans if a <= key and (b is None or key < b)}


def reservation(number, shared=(), exclusive=(), ranges=()):
    return Claim(Purpose.RESERVATION, 1, {*shared}, {*exclusive}, ranges, b"%d" % number, called_at=number * 37 % 101)


def addition(number):
    order = Claim(Purpose.LOCK, 0, {b"catalog"}, {b"order:%d" % number})
    return Claim(Purpose.LOCK, 1, set(), {b"hot"}, added=frozenset([b"hot"]), elsewhere=order)


CROWDS = {
    "writers": lambda n: reservation(n, exclusive=[b"hot"]),
    "two keys": lambda n: reservation(n, exclusive=[b"hot%d" % (n % 2)]),
    "readers": lambda n: reservation(n, [b"hot"], [b"own:%d" % n]),
    "readers and writers": lambda n: reservation(n, [b"hot"], [] if n % 5 else [b"hot"]),
    "additions": addition,
    "plain writes": lambda n: Claim(Purpose.WRITE, 1, exclusive={b"hot"}) if n % 2 else reservation(n, [], [b"hot"]),
    "one range": lambda n: reservation(n, [], [b"job:%05d" % n], [(b"job:", b"job;")]),
    "nested ranges": lambda n: reservation(n, [], [b"job:%05d" % n], [(b"job:", b"job:9%05d" % n)]),
    "separate ranges": lambda n: reservation(n, [], [b"%05d:a" % n], [(b"%05d:" % n, b"%05d;" % n)]),
}


def lines_per_claim(make, count):
    """Return the lines of Python that it takes to queue, grant and end one claim of a crowd."""
    queue, claims, lines = ClaimQueue(), [*map(make, range(count))], 0
    granted = [Claim(Purpose.BARRIER, 1, ranges=[(b"", None)])]
    queue.add(granted[0])

    def trace(*_):
        nonlocal lines
        lines += 1
        return trace

    earlier = sys.gettrace()
    sys.settrace(trace)
    try:
        for claim in claims:
            if claim.purpose is Purpose.WRITE and queue.blocks_write(claim):
                queue.add_write(claim)
            elif queue.add(claim):
                granted.append(claim)
        for claim in granted:
            queue.remove(claim)
            granted += [each for each, _ in queue.advance()]
    finally:
        sys.settrace(earlier)
    assert len(granted) == count + 1
    return lines / count


@pytest.mark.parametrize("count", [500, pytest.param(10_000, marks=pytest.mark.long)])
@pytest.mark.parametrize("crowd", CROWDS)
def test_a_claim_costs_the_same_however_many_wait(crowd, count):
    assert lines_per_claim(CROWDS[crowd], count) < 1.5 * lines_per_claim(CROWDS[crowd], 100)
