"""What answers and broken connections mean for a request: what is sent again, what is not, and what is told."""

from typing import Any

import pytest

from shardkv.client.core.calls import (
    CallState,
    PageCall,
    ReadCall,
    WriteCall,
    complete,
    raise_failure,
)
from shardkv.client.core.outcome import ConnectionLost
from shardkv.errors import (
    BatchTooLarge,
    ConditionFailed,
    DeadlineExceeded,
    InvalidArgument,
    OutcomeUnknown,
    RemoteProtocolError,
    RouterUnavailable,
    ShardUnavailable,
    StorePoisoned,
)
from shardkv.wire.frames import (
    WANT_EXISTED,
    WANT_VERSIONS,
    Read,
    Values,
    Write,
    Written,
)
from shardkv.wire.messages import Kind, Page, ScanRequest
from tests.shardkv.client.replies import answer, of_shard, refusal, sent, values, write, written


def read(*keys: bytes, want: int = 0) -> ReadCall:
    return ReadCall(Read(0, 0, 0, None, list(keys), want=want))


def test_a_read_is_asked_again_after_a_broken_connection_or_a_retriable_error():
    for outcome in (ConnectionLost("It broke.", sent=True), refusal(ShardUnavailable("Shard 3 is away."))):
        call = read(b"k")
        complete(call, outcome)
        assert call.state is CallState.WAITING
        assert call.error is not None
        complete(call, values(b"v"))
        assert call.state is CallState.DONE
        assert call.values == [b"v"]
        assert call.error is None


def test_only_the_keys_of_a_read_without_an_answer_are_asked_for_again():
    call = read(b"a", b"b", b"c", b"d", want=WANT_VERSIONS)
    away = of_shard(3, ShardUnavailable("Away."), 1, 3)
    complete(call, Values(1, 0, [b"A", b"C"], [1, 3], [0, 2], [away]))
    assert (call.state, sent(call).keys, sent(call).want) == (CallState.WAITING, [b"b", b"d"], WANT_VERSIONS)
    complete(call, values(b"B", None, versions=[2, 0]))
    assert (call.state, call.values, call.versions) == (CallState.DONE, [b"A", b"B", b"C", None], [1, 2, 3, 0])


def test_a_refusal_for_good_fails_the_call():
    call = read(b"k")
    complete(call, refusal(InvalidArgument("No.")))
    with pytest.raises(InvalidArgument, match="No"):
        raise_failure([call])


def test_a_write_that_was_sent_without_an_id_is_never_sent_again():
    call = write(b"k")
    complete(call, ConnectionLost("The connection broke.", sent=True))
    assert call.state is CallState.FAILED
    with pytest.raises(OutcomeUnknown) as caught:
        raise_failure([call])
    assert caught.value.detail == {"applied": 0, "refused": 0, "unknown": 1, "shards": []}


def test_a_write_that_was_not_sent_is_sent_again():
    call = write(b"k")
    complete(call, ConnectionLost("Connection refused.", sent=False))
    assert call.state is CallState.WAITING
    complete(call, written(versions=7))
    assert call.state is CallState.DONE


def test_only_the_refused_operations_of_a_write_are_sent_again():
    kinds = bytes((Kind.PUT, Kind.DELETE, Kind.PUT))
    rows = Write(0, 0, 0, None, None, 0, kinds, [b"a", b"b", b"c"], [b"1", b"", b"3"], want=WANT_EXISTED)
    call = WriteCall(rows)
    away = of_shard(4, ShardUnavailable("Away."), 1, 2)
    complete(call, written([away], existed=b"\0", places=[0]))
    assert call.state is CallState.WAITING
    again = sent(call)
    assert (again.keys, again.values, again.kinds, again.want) == (
        [b"b", b"c"],
        [b"", b"3"],
        bytes((Kind.DELETE, Kind.PUT)),
        WANT_EXISTED,
    )
    complete(call, written(existed=b"\1\0"))
    assert call.state is CallState.DONE
    assert call.result.existed == bytes([0, 1, 0])


def test_what_became_of_each_operation_is_told():
    call = write(b"a", b"b", b"c", b"d")
    problems = [of_shard(4, StorePoisoned("The disk failed."), 1), of_shard(9, OutcomeUnknown("Nobody knows."), 2)]
    complete(call, written(problems, places=[0, 3]))
    with pytest.raises(OutcomeUnknown, match="Of 4 operations 2 were applied, 1 were not, 1 may have been") as caught:
        raise_failure([call])
    assert caught.value.detail == {"shard": 9, "applied": 2, "refused": 1, "unknown": 1, "shards": [4, 9]}


def test_requests_that_were_never_sent_count_as_refused():
    first, second = write(b"a", b"b"), write(b"c")
    complete(first, written([of_shard(1, StorePoisoned("The disk failed."), 1)], places=[0]))
    with pytest.raises(StorePoisoned) as caught:
        raise_failure([first, second])
    assert caught.value.detail["refused"] == 2


def test_an_unknown_outcome_is_told_before_a_refusal():
    refused_one, unknown = write(b"a"), write(b"b")
    complete(refused_one, refusal(StorePoisoned("The disk failed.")))
    complete(unknown, ConnectionLost("It broke.", sent=True))
    with pytest.raises(OutcomeUnknown):
        raise_failure([refused_one, unknown])


def test_out_of_time_tells_the_last_reason():
    waiting, silent = read(b"k"), read(b"k")
    complete(waiting, refusal(ShardUnavailable("Shard 3 is away.", detail={"shard": 3})))
    complete(silent, ConnectionLost("No answer.", sent=True, timed_out=True))
    waiting.expire(2)
    silent.expire(2)
    with pytest.raises(ShardUnavailable, match="Shard 3"):
        raise_failure([waiting])
    with pytest.raises(DeadlineExceeded, match="within 2 s"):
        raise_failure([silent])


def test_a_write_that_timed_out_is_unknown():
    call = write(b"k")
    complete(call, ConnectionLost("No answer in time.", sent=True, timed_out=True))
    with pytest.raises(OutcomeUnknown):
        raise_failure([call])


def test_a_reply_that_is_too_large_is_asked_for_in_halves():
    keys = [str(number).encode() for number in range(5)]
    call = read(*keys)
    complete(call, refusal(BatchTooLarge("Too large.")))
    asked = []
    while call.state is CallState.WAITING:
        assert call.error is None
        part = sent(call).keys
        if len(part) > 2:
            complete(call, refusal(BatchTooLarge("Too large.")))
        else:
            asked.append(part)
            complete(call, values(*part))
    assert asked == [keys[:2], keys[2:4], keys[4:]]
    assert call.values == keys


def test_a_page_that_is_too_large_is_asked_for_row_by_row():
    call = PageCall(ScanRequest(b"", None, False, False, 10_000, 65536, None))
    complete(call, refusal(BatchTooLarge("Too large.")))
    assert (call.state, call.error, sent(call).payload.limit) == (CallState.WAITING, None, 1)
    complete(call, answer(Page([b"k"], [b"v"], b"k\0", None)))
    assert call.result.keys == [b"k"]


def test_one_value_that_is_too_large_ends_it():
    call = read(b"k")
    complete(call, refusal(BatchTooLarge("Too large.")))
    assert call.state is CallState.FAILED


@pytest.mark.parametrize(
    ("to_read", "to_write"),
    [
        (values(), written(versions=[1, 2])),
        (written(versions=1), values(b"v")),
        (answer(Page([], None, None, None)), answer(Page([], None, None, None))),
        (Values(1, 0, [b"a", b"b"], places=[0, 1]), Written(1, 0, 7, places=[])),
        (Values(1, 0, [], places=[0]), Written(1, 0, [], places=[0])),
    ],
)
def test_an_answer_that_makes_no_sense_leaves_a_write_unknown_and_fails_a_read(to_read: Any, to_write: Any):
    reading, writing = read(b"k"), write(b"k")
    complete(reading, to_read)
    complete(writing, to_write)
    assert reading.state is writing.state is CallState.FAILED
    with pytest.raises(OutcomeUnknown, match="1 rows were answered with something else"):
        raise_failure([writing])
    with pytest.raises(RemoteProtocolError, match="1 rows were answered with something else"):
        raise_failure([reading])


def test_a_call_that_could_not_be_sent_at_all():
    call = write(b"k")
    call.abort(RouterUnavailable("No router."))
    with pytest.raises(RouterUnavailable) as caught:
        raise_failure([call])
    assert caught.value.detail["refused"] == 1


def test_a_read_of_versions_that_gets_none_fails():
    call = read(b"k", want=WANT_VERSIONS)
    complete(call, values(b"v"))
    with pytest.raises(RemoteProtocolError, match="1 rows were answered with something else"):
        raise_failure([call])


def test_a_conditional_write_of_unknown_outcome_is_never_sent_again_without_an_id():
    for outcome, error in (
        (ConnectionLost("The connection broke.", sent=True), OutcomeUnknown),
        (refusal(OutcomeUnknown("Who knows.")), OutcomeUnknown),
        (refusal(ConditionFailed("No.", detail={"expected": 3, "found": 4})), ConditionFailed),
    ):
        call = write(b"k", expected=[3])
        complete(call, outcome)
        assert call.state is CallState.FAILED
        with pytest.raises(error):
            raise_failure([call])
    call = write(b"k", expected=[3], ttl_ms=5)
    complete(call, refusal(ShardUnavailable("Away.")))
    assert (sent(call).expected, sent(call).ttl_ms) == ([3], 5)


def test_versions_are_put_together_from_halves():
    call = read(b"a", b"b", want=WANT_VERSIONS)
    complete(call, refusal(BatchTooLarge("Too much.")))
    assert (sent(call).keys, sent(call).want) == ([b"a"], WANT_VERSIONS)
    complete(call, values(b"1", versions=[11]))
    complete(call, values(None, versions=[0]))
    assert (call.values, call.versions, call.state) == ([b"1", None], [11, 0], CallState.DONE)


def test_a_time_to_live_goes_with_what_is_sent_again():
    call = write(b"a", b"b", may_cut=True, ttl_ms=99)
    complete(call, written([of_shard(4, ShardUnavailable("Away."), 1)], places=[0]))
    assert (sent(call).keys, sent(call).ttl_ms) == ([b"b"], 99)
    complete(call, written())
    assert call.state is CallState.DONE
    assert call.result.versions is None
