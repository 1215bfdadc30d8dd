"""Rows taken out of frames, joined to new ones, and their answers put together again: nothing is lost or mixed up.

The `Oracle` answers any frame. What it says of a row depends on the row alone, so every way of cutting and joining must
come to the same.
"""

from itertools import compress, groupby
from random import Random
from time import process_time
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.errors import Overloaded, ShardKVError, ShardUnavailable
from shardkv.wire.frames import (
    WANT_EXISTED,
    WANT_TTLS,
    WANT_VERSIONS,
    Read,
    Rows,
    Values,
    Write,
    Written,
    decode_reply,
    decode_request,
    encode,
    problem,
)
from shardkv.wire.messages import Kind
from shardkv.wire.rows import Gathered, RowAnswer, answer_to, answers_to, join, join_key, keep, mask_of, split
from tests.cases import examples

INCR, POP = int(Kind.INCR), int(Kind.POP)
KEYS = [b"%d" % number for number in range(12)]
ERRORS: list[ShardKVError] = [Overloaded("Full."), ShardUnavailable("It is away.")]

Told = list[tuple[Any, ...]]
"""What an answer says of each row."""


def rows_of(frame: Rows) -> Told:
    """Each row with all that is asked of it."""

    def column(value: Any) -> list[Any]:
        return list(value) if isinstance(value, list) else [value] * len(frame.keys)

    routes = column(frame.routes)
    if isinstance(frame, Read):
        return list(zip(frame.keys, routes, strict=True))
    kinds = list(frame.kinds) if isinstance(frame.kinds, bytes) else column(frame.kinds)
    ids = zip(column(frame.sessions), column(frame.numbers), strict=True)
    more = zip(column(frame.ttl_ms), column(frame.expected), strict=True)
    return list(zip(frame.keys, frame.values, kinds, routes, ids, more, strict=True))


class Oracle:
    """Refuses some keys, and has a value, a version and a past for each of the others."""

    def __init__(self, refused: dict[bytes, ShardKVError]) -> None:
        self.refused = refused

    def answer(self, frame: Rows) -> RowAnswer:
        """As a node answers: with all rows, or with the places of those it names."""
        keys = frame.keys
        good = [place for place, key in enumerate(keys) if key not in self.refused]
        problems = [
            problem([place for place, key in enumerate(keys) if self.refused.get(key) is error], error)
            for error in ERRORS
            if error in [self.refused.get(key) for key in keys]
        ]
        versions: Any = [int(keys[place]) for place in good] if frame.want & WANT_VERSIONS else None
        places = None if len(good) == len(keys) else good
        if isinstance(frame, Read):
            ttls = [10 * int(keys[place]) for place in good] if frame.want & WANT_TTLS else None
            return Values(1, 0, [b"v" + keys[place] for place in good], versions, places, problems, ttls)
        if versions and len(set(versions)) == 1:
            versions = versions[0]
        existed = bytes(int(keys[place]) % 2 for place in good) if frame.want & WANT_EXISTED else None
        kinds = frame.kinds if isinstance(frame.kinds, bytes) else bytes((frame.kinds,)) * len(keys)
        sums = [int(keys[place]) if kinds[place] == INCR else None for place in good] if INCR in kinds else None
        popped = [b"v" + keys[place] if kinds[place] == POP else None for place in good] if POP in kinds else None
        return Written(1, 0, versions, existed, sums, places, problems, popped)


def told(answer: RowAnswer, count: int) -> Told:
    """What the answer says of each row, after a way over the wire."""
    found = decode_reply(encode(answer))
    assert found == answer
    assert isinstance(found, Values | Written)
    said: dict[int, tuple[Any, ...]] = {
        place: (one.code, one.message) for one in found.problems for place in one.places
    }
    places = range(count) if found.places is None else found.places
    if isinstance(found, Values):
        columns = [found.values, found.versions, found.ttls]
    else:
        columns = [found.versions, found.existed, found.sums, found.values]
    for index, place in enumerate(places):
        row = tuple(column[index] if isinstance(column, list | bytes) else column for column in columns)
        if place not in said:
            said[place] = row
        else:
            assert found.places is None, "a row was answered twice"
    return [said.get(place, ()) for place in range(count)]


@st.composite
def frames(draw: st.DrawFn) -> Rows:
    """A frame of any kind."""
    random = Random(draw(st.integers(0, 2**32)))
    return frame_of(random, reads=random.random() < 0.4, want=random.randrange(8), ids=random.random() < 0.5)


def frame_of(random: Random, *, reads: bool, want: int, ids: bool, joinable: bool = False) -> Rows:
    """`joinable`: it may be joined with others of this kind."""
    apart = random.random() < 0.5
    count = 1 if joinable and not apart and not reads else random.randint(1, 6)
    keys = random.sample(KEYS, count)
    routes = [random.randrange(3) for _ in keys]
    if reads:
        return Read(7, 0, 3, 500, keys, routes, want & (WANT_VERSIONS | WANT_TTLS), apart, partial=not joinable)
    each = apart and count > 1
    sessions: Any = [random.randbytes(16) for _ in keys] if each else random.randbytes(16)
    numbers: Any = [random.randint(1, 9) for _ in keys] if each else random.randint(1, 9)
    known = [1, 2, INCR] if joinable else [1, 2, INCR, POP]
    kinds = random.choice([*known, bytes(random.choice(known) for _ in keys)])
    ttl_ms: Any = random.choice([0, 9, [random.randrange(9) for _ in keys]])
    expected = random.choice([None, [random.choice([None, 0, 5]) for _ in keys]])
    return Write(
        7, 0, 3, 500, sessions if ids else None, numbers if ids else 0, kinds, keys, [b"+" + key for key in keys],
        routes, want, apart, again=ids, ttl_ms=ttl_ms, expected=expected,
    )  # fmt: skip


REFUSED = st.dictionaries(st.sampled_from(KEYS), st.sampled_from(ERRORS), max_size=4)
EXAMPLES = settings(deadline=None, max_examples=examples(60))


@EXAMPLES
@given(frames(), st.integers(0, 2**6 - 1))
def test_a_part_has_the_rows_under_its_mask_and_all_that_holds_for_the_whole(frame: Rows, bits: int) -> None:
    mask = [bits >> place & 1 for place in range(len(frame.keys))]
    part = split(frame, mask)
    assert rows_of(part) == list(compress(rows_of(frame), mask))
    assert decode_request(encode(part)) == part
    kept = ("ctx", "deadline_ms", "want", "apart", "partial" if isinstance(frame, Read) else "again")
    assert [getattr(part, name) for name in kept] == [getattr(frame, name) for name in kept]


@EXAMPLES
@given(st.integers(0, 2**32), st.booleans(), st.booleans(), st.integers(0, 7), REFUSED)
def test_joined_frames_are_answered_each_as_if_it_had_been_alone(
    seed: int, reads: bool, ids: bool, want: int, refused: dict[bytes, ShardKVError]
) -> None:
    random, oracle = Random(seed), Oracle(refused)
    several = [frame_of(random, reads=reads, want=want, ids=ids, joinable=True) for _ in range(random.randint(1, 5))]
    assert len({join_key(frame) for frame in several}) == 1
    whole = join(several)
    assert rows_of(whole) == [row for frame in several for row in rows_of(frame)]
    assert whole.apart or len(several) == 1
    answer, start = oracle.answer(whole), 0
    for frame in several:
        stop = start + len(frame.keys)
        assert told(answer_to(answer, start, stop), stop - start) == told(oracle.answer(frame), stop - start)
        start = stop


def test_thousands_of_joined_frames_with_a_problem_each_are_told_apart_in_no_time() -> None:
    def seconds(count: int) -> float:
        problems = [problem([place], ERRORS[0]) for place in range(count)]
        began = process_time()
        answers = answers_to(Values(0, 0, [None] * count, None, None, problems), [1] * count)
        taken_s = process_time() - began
        assert [(one.places, [named.places for named in one.problems]) for one in answers] == [([], [[0]])] * count
        return taken_s

    few, many = (min(seconds(count) for _ in range(3)) for count in (500, 8000))
    assert many < 100 * few, "16 times the frames; 256 times the work if each looked at all problems"


def test_a_write_of_many_rows_and_a_pop_are_never_joined_and_others_only_with_their_like() -> None:
    one = Write(1, 0, 0, 500, None, 0, 1, [b"a"], [b"v"])
    for kinds in (POP, bytes((POP,))):
        assert join_key(Write(1, 0, 0, 500, None, 0, kinds, [b"a"], [b""])) is None
    assert join_key(Write(1, 0, 0, 500, None, 0, 1, [b"a", b"b"], [b"v", b"w"])) is None
    assert join_key(Write(1, 0, 0, 500, None, 0, 2, [b"b"], [b""], ttl_ms=5, expected=[3])) == join_key(one)
    others = [
        Write(1, 0, 0, 499, None, 0, 1, [b"a"], [b"v"]),
        Write(1, 0, 0, 500, bytes(16), 1, 1, [b"a"], [b"v"]),
        Write(1, 0, 0, 500, None, 0, 1, [b"a"], [b"v"], want=WANT_VERSIONS),
        Write(1, 0, 0, 500, None, 0, 1, [b"a"], [b"v"], again=True),
        Read(1, 0, 0, 500, [b"a"]),
    ]
    assert len({join_key(frame) for frame in [one, *others]}) == 6


def parts_of(frame: Rows, random: Random) -> list[list[int]]:
    """Places of the frame's rows, in parts, in any order."""
    places = sorted(range(len(frame.keys)), key=lambda _: random.random())
    parts = [sorted(part) for _, part in groupby(places, lambda _: random.random() < 0.5)]
    random.shuffle(parts)
    return parts


def take_part(gathered: Gathered, oracle: Oracle, places: list[int]) -> None:
    """Ask for these rows, and take what comes of it."""
    frame = gathered.frame
    answer = oracle.answer(split(frame, mask_of(places, len(frame.keys))))
    gathered.take(answer, places)
    for one in answer.problems:
        gathered.fail([places[place] for place in one.places], one)


@EXAMPLES
@given(frames(), REFUSED, st.integers(0, 2**32))
def test_answers_to_parts_come_to_the_answer_to_the_whole(
    frame: Rows, refused: dict[bytes, ShardKVError], seed: int
) -> None:
    oracle, gathered = Oracle(refused), Gathered(frame)
    for places in parts_of(frame, Random(seed)):
        assert set(places) <= set(gathered.open_places())
        take_part(gathered, oracle, places)
        assert gathered.open_places(places) == []
    assert gathered.left == 0
    assert told(gathered.answer(), len(frame.keys)) == told(oracle.answer(frame), len(frame.keys))


@EXAMPLES
@given(frames(), REFUSED, st.integers(0, 2**32))
def test_a_frame_answered_in_pieces_has_each_row_told_once(
    frame: Rows, refused: dict[bytes, ShardKVError], seed: int
) -> None:
    oracle, gathered, count = Oracle(refused), Gathered(frame), len(frame.keys)
    known = bytearray(count)
    found: Told = [()] * count
    for places in parts_of(frame, Random(seed)):
        take_part(gathered, oracle, places)
        piece = gathered.answer_some(known)
        assert piece is not None
        for place, row in enumerate(told(piece, count)):
            if row:
                assert place in places
                assert not found[place]
                found[place] = row
    assert gathered.answer_some(known) is None
    assert found == told(oracle.answer(frame), count)


def test_some_entries_of_an_answer_keep_their_columns() -> None:
    assert keep(Written(1, 0, [4, 5, 6], b"\0\1\1", [None, 2, 3]), [2, 0]) == Written(0, 0, [6, 4], b"\1\0", [3, None])
    assert keep(Written(1, 0, 4), [0]) == Written(0, 0, 4)
    assert keep(Values(1, 0, [b"a", None], [1, 0]), [1]) == Values(0, 0, [None], [0])
