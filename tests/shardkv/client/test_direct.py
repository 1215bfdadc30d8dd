"""What direct mode sends where, and what the outcomes make of a call; played through without a cluster."""

import pytest

from shardkv.client.core import requests
from shardkv.client.core.calls import CallState, ClientCall, complete
from shardkv.client.core.direct import DirectRows, direct_rows, left_for_router
from shardkv.client.core.outcome import ConnectionLost, Outcome
from shardkv.client.core.retries import SessionPool
from shardkv.errors import (
    BatchTooLarge,
    Draining,
    InvalidKey,
    OutcomeUnknown,
    Overloaded,
    ShardKVError,
    ShardUnavailable,
    StaleEpoch,
    WrongShard,
)
from shardkv.limits import DEFAULT_LIMITS
from shardkv.topology.scatter import NodeRows
from shardkv.wire.frames import WANT_VERSIONS, Read, Values, Write, Written, problem
from shardkv.write_batch import WriteBatch
from tests.shardkv.client.replies import FIRST, ROUTES, SECOND, THIRD, of_shard, refusal, sent, values, written


def directly(call: ClientCall) -> DirectRows:
    found = direct_rows(call, ROUTES)
    assert found is not None
    return found


def asked(direct: DirectRows) -> list[tuple[str, list[bytes], list[int] | None]]:
    """Node, keys and routes of each request."""
    return [(part.node, part.rows.keys, part.rows.routes) for part in direct.parts]


def deliver(call: ClientCall, direct: DirectRows, part: NodeRows, outcome: Outcome) -> None:
    whole = direct.take(part, outcome)
    if whole is not None:
        complete(call, whole)


def end(call: ClientCall, *outcomes: Outcome) -> list[ClientCall]:
    """Ask nodes, and deliver what came of it; what is left for a router."""
    direct = directly(call)
    for part, outcome in zip(direct.parts, outcomes, strict=True):
        deliver(call, direct, part, outcome)
    return left_for_router([call])


def test_one_key_goes_to_its_node_as_it_is() -> None:
    for call in (requests.get("k", DEFAULT_LIMITS, with_version=True), requests.put("k", "v", DEFAULT_LIMITS, ttl=1)):
        (part,) = directly(call).parts
        assert (part.node, part.rows.routes) == ("node-2", [SECOND])
        assert part.rows is call.rows


def test_keys_of_several_shards_are_asked_for_node_by_node_and_put_together() -> None:
    keys = ["z", "a", "i", "b", "a"]
    (call,) = requests.get_many(keys, DEFAULT_LIMITS, with_version=True)
    direct = directly(call)
    assert sorted(asked(direct)) == [
        ("node-1", [b"z", b"a", b"b", b"a"], [THIRD, FIRST, FIRST, FIRST]),
        ("node-2", [b"i"], [SECOND]),
    ]
    assert {part.rows.want for part in direct.parts} == {WANT_VERSIONS}
    answers = {
        "node-1": values(b"Z", b"A", None, b"A", versions=[3, 1, 0, 1]),
        "node-2": values(b"I", versions=[2]),
    }
    for part in direct.parts:
        deliver(call, direct, part, answers[part.node])
    assert (left_for_router([call]), call.state) == ([], CallState.DONE)
    assert requests.by_key(keys, [call], lambda value: value, with_version=True) == {
        "z": (b"Z", 3),
        "a": (b"A", 1),
        "i": (b"I", 2),
        "b": None,
    }


@pytest.mark.parametrize(
    "outcome",
    [
        refusal(WrongShard("Not mine.")),
        refusal(StaleEpoch("Not now.")),
        refusal(Draining("Bye.")),
        Values(1, 0, [], None, [], [of_shard(2, WrongShard("Not mine."), 0)]),
        ConnectionLost("It broke.", sent=True),
        ConnectionLost("Nobody there.", sent=False),
    ],
)
def test_keys_that_a_node_did_not_read_are_asked_for_through_a_router(outcome: Outcome) -> None:
    one = requests.get("k", DEFAULT_LIMITS)
    assert end(one, outcome) == [one]
    assert sent(one).keys == [b"k"]
    (many,) = requests.get_many(["a", "k"], DEFAULT_LIMITS)
    assert end(many, values(b"A"), outcome) == [many]
    assert sent(many).keys == [b"k"]
    for call in (one, many):
        assert isinstance(call.error, ShardKVError)
        assert call.error.code in ("shard_unavailable", "router_unavailable", "draining")
        assert direct_rows(call, ROUTES) is None, "a call that was refused goes through routers from then on"


def test_a_write_is_sent_on_only_where_it_surely_was_not_applied() -> None:
    call = requests.put("k", "v", DEFAULT_LIMITS)
    assert end(call, ConnectionLost("It broke.", sent=False)) == [call]
    call = requests.put("k", "v", DEFAULT_LIMITS)
    assert end(call, ConnectionLost("It broke.", sent=True)) == []
    assert isinstance(call.error, OutcomeUnknown)
    first = written([of_shard(3, StaleEpoch("Moved."), 1)], places=[0])
    (many,) = requests.batch_put(["a", "k", "z"], ["1", "2", "3"], DEFAULT_LIMITS)
    assert end(many, first, ConnectionLost("Nobody there.", sent=False)) == [many]
    assert sent(many).keys == [b"k", b"z"]
    assert isinstance(many.error, ShardUnavailable)
    assert many.counts() == (1, 2, 0)
    (many,) = requests.batch_put(["a", "k", "z"], ["1", "2", "3"], DEFAULT_LIMITS)
    assert end(many, first, ConnectionLost("Gone.", sent=True)) == []
    assert isinstance(many.error, OutcomeUnknown)
    assert (many.counts(), many.unknown) == ((1, 1, 1), {1})
    (many,) = requests.delete_many(["a", "k", "z"], DEFAULT_LIMITS)
    assert end(many, written(existed=b"\0\1"), written(existed=b"\1")) == []
    assert many.state is CallState.DONE
    assert many.result.existed == b"\0\1\1"


def test_a_write_with_an_id_that_was_lost_goes_through_a_router_with_the_same_id() -> None:
    sessions = SessionPool()
    (many,) = requests.batch_put(["a", "k", "z"], ["1", "2", "3"], DEFAULT_LIMITS)
    one = requests.incr("k", 1, DEFAULT_LIMITS)
    sessions.lend([one, many], 5)

    def id_of(rows: Read | Write) -> tuple[object, object, bool]:
        assert isinstance(rows, Write) and rows.sessions is not None
        return rows.sessions, rows.numbers, rows.again

    session, number, again = id_of(directly(one).parts[0].rows)
    assert not again
    assert end(one, ConnectionLost("It broke.", sent=True)) == [one]
    assert id_of(sent(one)) == (session, number, True)
    first, second = (id_of(part.rows) for part in directly(many).parts)
    assert first == second
    assert end(many, written(), ConnectionLost("It broke.", sent=True)) == [many]
    assert (sent(many).keys, id_of(sent(many))) == ([b"k"], (*first[:2], True))
    assert direct_rows(many, ROUTES) is None


@pytest.mark.parametrize("nonsense", [written(versions=[1, 2, 3]), values(), values(b"K", b"L"), written(existed=b"")])
def test_an_answer_that_is_none_leaves_a_write_unknown_and_fails_a_read(nonsense: Values | Written) -> None:
    (write,) = requests.batch_put(["a", "k"], ["1", "2"], DEFAULT_LIMITS)
    assert end(write, written(), nonsense) == []
    assert isinstance(write.error, OutcomeUnknown)
    assert write.counts() == (1, 0, 1)
    (read,) = requests.get_many(["a", "k"], DEFAULT_LIMITS)
    assert end(read, values(b"A"), nonsense) == []
    assert read.state is CallState.FAILED


def test_a_read_of_which_a_shard_has_moved_goes_on_through_a_router_with_the_rest() -> None:
    (call,) = requests.get_many(["a", "k", "z"], DEFAULT_LIMITS)
    lacking = Values(1, 0, [b"A"], None, [0], [of_shard(3, WrongShard("Moved."), 1)])
    assert end(call, lacking, values(b"K")) == [call]
    assert isinstance(call.error, ShardUnavailable)
    assert sent(call).keys == [b"z"]


def test_what_a_router_would_answer_no_better_ends_at_the_node() -> None:
    call = requests.get("k", DEFAULT_LIMITS)
    assert end(call, refusal(InvalidKey("What a key."))) == []
    assert call.state is CallState.FAILED
    call = requests.get("k", DEFAULT_LIMITS)
    assert end(call, refusal(Overloaded("Later.", detail={"retry_after_ms": 20}))) == []
    assert call.state is CallState.WAITING
    assert asked(directly(call)) == [("node-2", [b"k"], [SECOND])]


def test_what_a_node_cannot_answer_in_one_frame_it_is_asked_for_next() -> None:
    (call,) = requests.get_many(["a", "b", "c", "k"], DEFAULT_LIMITS)
    late = Values(0, 0, [b"A"], None, [0], [problem([1, 2], BatchTooLarge("No more fit."))])
    assert end(call, late, values(b"K")) == []
    assert (call.state, call.error) == (CallState.WAITING, None)
    assert asked(directly(call)) == [("node-1", [b"b", b"c"], [FIRST, FIRST])]
    assert end(call, values(b"B", b"C")) == []
    assert call.values == [b"A", b"B", b"C", b"K"]


def test_what_needs_more_than_its_own_shards_goes_through_a_router() -> None:
    batch = WriteBatch()
    batch.put("a", "1")
    (within,) = requests.write(batch, DEFAULT_LIMITS, if_versions={"b": 3})
    assert asked(directly(within)) == [("node-1", [b"a", b"b"], [FIRST, FIRST])]
    (across,) = requests.write(batch, DEFAULT_LIMITS, if_versions={"k": 3})
    assert direct_rows(across, ROUTES) is None
    (partial,) = requests.get_many(["a", "k"], DEFAULT_LIMITS, partial=True)
    assert direct_rows(partial, ROUTES) is None
    for call in [*requests.count("a", None, None, DEFAULT_LIMITS), requests.status(), requests.ping()]:
        assert direct_rows(call, ROUTES) is None
