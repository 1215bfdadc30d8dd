"""Sessions: by which a client's writes are told apart, and what of a write is sent again."""

import os

import pytest

from shardkv.client.core.calls import CallState, Session, WriteCall, complete, raise_failure
from shardkv.client.core.outcome import ConnectionLost
from shardkv.client.core.retries import TIMEOUT_S_MAX, SessionPool
from shardkv.errors import BatchTooLarge, InvalidArgument, OutcomeUnknown, Overloaded, ShardUnavailable
from shardkv.wire.frames import Write
from tests.shardkv.client.replies import of_shard, refusal, write, written

CUT = ConnectionLost("The connection broke.", sent=True)
SESSION = b"session".ljust(16)


def write_in_a_session(*keys: bytes, may_cut: bool = False) -> WriteCall:
    call = write(*keys, may_cut=may_cut)
    call.use(Session(SESSION))
    return call


def asked(call: WriteCall) -> tuple[list[bytes], int, bool]:
    """Keys, number and whether it says that it was sent before."""
    request = call.request()
    assert isinstance(request, Write) and request.sessions == SESSION and isinstance(request.numbers, int)
    return request.keys, request.numbers, request.again


def id_of(call: WriteCall) -> tuple[bytes, int]:
    assert isinstance(call.rows.sessions, bytes) and isinstance(call.rows.numbers, int)
    return call.rows.sessions, call.rows.numbers


def test_what_was_lost_goes_again_with_the_same_number_and_what_was_refused_too() -> None:
    call = write_in_a_session(b"k")
    assert asked(call) == ([b"k"], 1, False)
    complete(call, CUT)
    assert (call.state, asked(call)) == (CallState.WAITING, ([b"k"], 1, True))
    complete(call, refusal(Overloaded("Not now.")))
    assert (call.state, asked(call)) == (CallState.WAITING, ([b"k"], 1, True))
    complete(call, written())
    assert (call.state, call.unknown) == (CallState.DONE, set())


def test_a_doubt_outlives_refusals_and_the_deadline() -> None:
    for end in (lambda call: call.expire(1.0), lambda call: complete(call, refusal(InvalidArgument("No such write.")))):
        call = write_in_a_session(b"k")
        complete(call, CUT)
        complete(call, refusal(Overloaded("Not now.")))
        end(call)
        with pytest.raises(OutcomeUnknown) as caught:
            raise_failure([call])
        assert (caught.value.detail["unknown"], caught.value.detail["refused"]) == (1, 0)


def test_only_rows_without_an_answer_go_again_and_a_refusal_settles_no_doubt() -> None:
    call = write_in_a_session(b"a", b"b", b"c", b"d")
    lost, away = of_shard(2, OutcomeUnknown("Who knows."), 1, 3), of_shard(3, ShardUnavailable("Away."), 2)
    complete(call, written([lost, away], places=[0]))
    assert asked(call) == ([b"b", b"c", b"d"], 1, True)
    complete(call, written([of_shard(2, ShardUnavailable("Away."), 0, 2)], places=[1]))
    assert call.unknown == {1, 3}
    assert call.counts() == (2, 0, 2)
    assert asked(call) == ([b"b", b"d"], 1, True)
    complete(call, written())
    assert call.state is CallState.DONE


def test_what_was_surely_refused_goes_again_under_the_same_id_and_was_not_sent_before() -> None:
    call = write_in_a_session(b"a", b"b")
    complete(call, written([of_shard(3, ShardUnavailable("Away."), 1)], places=[0]))
    assert asked(call) == ([b"b"], 1, False)


def test_halves_have_the_id_of_the_whole_and_a_lost_half_goes_again_as_it_was() -> None:
    call = write_in_a_session(b"a", b"b", b"c", b"d", may_cut=True)
    complete(call, refusal(BatchTooLarge("Too large.")))
    assert asked(call) == ([b"a", b"b"], 1, False)
    complete(call, CUT)
    assert asked(call) == ([b"a", b"b"], 1, True)
    complete(call, written())
    assert asked(call)[:2] == ([b"c", b"d"], 1)
    complete(call, written())
    assert call.state is CallState.DONE


def test_a_write_in_doubt_beside_one_that_failed_is_told_of() -> None:
    doubtful, failed = write_in_a_session(b"a"), write_in_a_session(b"b")
    complete(doubtful, CUT)
    complete(failed, refusal(InvalidArgument("No such write.")))
    with pytest.raises(OutcomeUnknown):
        raise_failure([doubtful, failed])


def test_sessions_are_lent_to_one_write_at_a_time_and_come_back() -> None:
    sessions = SessionPool()
    calls = [write(b"k") for _ in range(3)]
    sessions.lend(calls, 1.0)
    names = {id_of(call)[0] for call in calls}
    assert len(names) == 3 and {len(name) for name in names} == {16}
    sessions.take_back(calls)
    sessions.take_back(calls)
    calls = [write(b"k") for _ in range(4)]
    sessions.lend(calls, 1.0)
    ids = [id_of(call) for call in calls]
    assert {name for name, _ in ids} > names and sorted(number for _, number in ids) == [1, 2, 2, 2]


def in_doubt(sessions: SessionPool, *keys: bytes) -> WriteCall:
    """A write that was given up without an answer."""
    call = write(*keys)
    sessions.lend([call], 1.0)
    complete(call, CUT)
    call.expire(1.0)
    sessions.take_back([call])
    return call


def test_the_next_write_to_a_key_in_doubt_supersedes_the_one_that_may_still_arrive() -> None:
    sessions = SessionPool()
    beside = [write(b"other") for _ in range(3)]
    sessions.lend(beside, 1.0)
    old = in_doubt(sessions, b"k", b"l")
    sessions.take_back(beside)
    for key, number in ((b"l", 2), (b"k", 3)):
        following = write(key)
        sessions.lend([following], 1.0)
        assert id_of(following) == (id_of(old)[0], number)
        complete(following, written())
        sessions.take_back([following])


@pytest.mark.parametrize("refused_before", [False, True])
def test_a_write_that_is_interrupted_while_it_is_under_way_is_in_doubt(refused_before: bool) -> None:
    sessions = SessionPool()
    old = write(b"k")
    sessions.lend([old], 1.0)
    old.request()
    if refused_before:
        complete(old, refusal(Overloaded("Not now.")))
        old.request()
    sessions.take_back([old])  # its task was cancelled, or a signal's exception ended it
    other, following = write(b"other"), write(b"k")
    sessions.lend([other], 1.0)
    sessions.lend([following], 1.0)
    assert id_of(following) == (id_of(old)[0], 2)


def test_a_refused_write_that_is_given_up_keeps_no_session() -> None:
    sessions = SessionPool()
    old, other = write(b"k"), write(b"other")
    sessions.lend([old], 1.0)
    old.request()
    complete(old, refusal(Overloaded("Not now.")))
    sessions.take_back([old])
    sessions.lend([other], 1.0)
    assert id_of(other) == (id_of(old)[0], 2)


def test_a_write_to_another_key_takes_no_session_that_a_key_in_doubt_needs() -> None:
    sessions = SessionPool()
    old = in_doubt(sessions, b"k")
    other, following = write(b"other"), write(b"k")
    sessions.lend([other], 1.0)
    sessions.lend([following], 1.0)
    assert id_of(following) == (id_of(old)[0], 2)


def test_a_refused_write_leaves_the_one_in_doubt_to_the_next() -> None:
    sessions = SessionPool()
    old = in_doubt(sessions, b"k")
    for number, outcome in ((2, refusal(InvalidArgument("No."))), (3, written())):
        following = write(b"k")
        sessions.lend([following], 1.0)
        assert id_of(following) == (id_of(old)[0], number)
        complete(following, outcome)
        sessions.take_back([following])


def test_a_write_that_may_outlive_its_record_has_no_id() -> None:
    call = write(b"k")
    SessionPool().lend([call], TIMEOUT_S_MAX + 1)
    assert (call.rows.sessions, call.session) == (None, None)


def test_a_forked_child_has_other_sessions() -> None:
    sessions = SessionPool()
    mine, its, kept = write(b"k"), write(b"k"), write(b"k")
    sessions.lend([mine, kept], 1.0)
    sessions.take_back([kept])
    reading, writing = os.pipe()
    pid = os.fork()
    if not pid:  # the child
        sessions.take_back([mine])
        sessions.lend([its], 1.0)
        os.write(writing, id_of(its)[0])
        os._exit(0)
    os.waitpid(pid, 0)
    assert os.read(reading, 100)[:12] != id_of(mine)[0][:12]


def test_many_writes_to_one_key_in_doubt_keep_one_session_from_others() -> None:
    pool = SessionPool()
    calls = [write(b"k") for _ in range(20)]
    pool.lend(calls, 1.0)
    sessions = {id_of(call)[0] for call in calls}
    for call in calls:
        complete(call, CUT)
        call.expire(1.0)
    pool.take_back(calls)
    others = [write(b"other") for _ in range(20)]
    pool.lend(others, 1.0)
    assert len(sessions & {id_of(call)[0] for call in others}) == 19
    following = write(b"k")
    pool.lend([following], 1.0)
    assert id_of(following) == (id_of(calls[-1])[0], id_of(calls[-1])[1] + 1)
