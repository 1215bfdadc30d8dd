"""Every row of a request goes to the node that owns its shard, and names that shard."""

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.errors import BatchTooLarge, InvalidArgument, OutcomeUnknown, ShardUnavailable
from shardkv.topology.scatter import as_read, missing_shard, scatter
from shardkv.topology.tokens import place_keyspace
from shardkv.topology.view import KeyspaceView
from shardkv.wire.frames import Read, Write, route_of
from shardkv.wire.messages import Kind
from tests.cases import examples


def view_of(*nodes: str, split_at: list[bytes]) -> KeyspaceView:
    shards = place_keyspace("default", "range", shards=1, split_at=split_at, nodes=["n"], first_id=1)
    owned = zip(shards, nodes, strict=True)
    return KeyspaceView("default", "range", [msgspec.structs.replace(one, node=node, epoch=7) for one, node in owned])


VIEW = view_of("a", "b", "a", split_at=[b"h", b"p"])
KEYS = [b"z", b"a", b"i", b"b", b"a"]


def read(*keys: bytes) -> Read:
    return Read(1, 0, 0, None, list(keys))


def write(*keys: bytes, **more: object) -> Write:
    return Write(1, 0, 0, None, None, 0, Kind.PUT, list(keys), [b"v" + key for key in keys], **more)  # type: ignore[arg-type]


def test_rows_go_to_their_nodes_in_the_order_asked() -> None:
    first, second = sorted(scatter(VIEW, write(*KEYS, ttl_ms=[1, 2, 3, 4, 5])), key=lambda part: part.node)
    assert (first.node, first.places, first.rows.keys) == ("a", [0, 1, 3, 4], [b"z", b"a", b"b", b"a"])
    assert first.rows.routes == [route_of(shard, 7) for shard in (3, 1, 1, 1)]
    assert isinstance(first.rows, Write)
    assert (first.rows.values, first.rows.ttl_ms) == ([b"vz", b"va", b"vb", b"va"], [1, 2, 4, 5])
    assert (second.node, second.places, second.rows.keys, second.rows.routes) == ("b", [2], [b"i"], [route_of(2, 7)])


def test_a_request_for_one_node_is_sent_as_it_is() -> None:
    for keys in ([b"i"], [b"z", b"a", b"b"]):
        request = read(*keys)
        (part,) = scatter(VIEW, request)
        assert part.rows is request
        assert part.places is None
        assert part.node == ("b" if keys == [b"i"] else "a")
        assert part.rows.routes == [route_of(VIEW.shard_for(key).id, 7) for key in keys]


@settings(deadline=None, max_examples=examples(50))
@given(st.lists(st.binary(min_size=1, max_size=2), min_size=1, max_size=30), st.sampled_from([2, 300]))
def test_each_row_is_in_one_part_whatever_the_number_of_nodes(keys: list[bytes], nodes: int) -> None:
    cuts = [number.to_bytes(2, "big") for number in range(200, 65_000, 65_000 // nodes)][: nodes - 1]
    view = view_of(*[f"node-{number}" for number in range(len(cuts) + 1)], split_at=cuts)
    placed: list[tuple[int, bytes]] = []
    for part in scatter(view, read(*keys)):
        assert {view.shard_for(key).node for key in part.rows.keys} == {part.node}
        placed += zip(range(len(keys)) if part.places is None else part.places, part.rows.keys, strict=True)
    assert sorted(placed) == list(enumerate(keys))


def test_a_write_with_conditions_keeps_to_one_shard() -> None:
    (part,) = scatter(VIEW, write(b"a", b"b", expected=[1, None]))
    assert part.rows.keys == [b"a", b"b"]
    with pytest.raises(InvalidArgument, match=r"these are in 2: b'a' is in shard 1, b'z' is in shard 3\.") as caught:
        scatter(VIEW, write(b"a", b"b", b"z", expected=[1, None, None]))
    assert caught.value.detail == {"shards": [1, 3]}
    assert len(scatter(VIEW, write(b"a", b"i", expected=[1, 2], apart=True))) == 2


def test_a_shard_that_is_missing_from_an_answer_is_named_with_its_tokens() -> None:
    problem = missing_shard(VIEW.shards[0], ShardUnavailable("Shard 1 is away.", detail={"node": "a"}))
    assert (problem.shard, problem.code, problem.message) == (1, "shard_unavailable", "Shard 1 is away.")
    assert problem.detail == {"node": "a", "shard": 1, "start": b"", "stop": b"h"}


def test_an_unknown_outcome_of_a_read_is_a_shard_that_was_away() -> None:
    assert missing_shard(VIEW.shards[1], OutcomeUnknown("The connection broke.")).code == "shard_unavailable"
    too_large = BatchTooLarge("Too much.")
    assert as_read(too_large) is too_large
