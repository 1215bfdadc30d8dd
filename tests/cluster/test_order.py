"""What a pipeline of requests on one key means, at a real node and through a real router, with and without order."""

from typing import Literal

import pytest

from shardkv.wire.frames import (
    Call,
    RawAnswer,
    Read,
    Refused,
    Reply,
    Request,
    Values,
    Write,
    decode_reply,
    encode,
    route_of,
)
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Context, Hello, Op, Page, ScanRequest, raw
from tests.cases import long_only
from tests.worlds.cluster import ClusterWorld

TARGETS = ["node", "router"]
APART = [b"0", b"a", b"g", b"m", b"s", b"z"]
"""Keys in shards of all nodes, in both modes."""
CONTEXT = 1
ROUNDS = 40


class Keyspace:
    """An empty keyspace of the shared cluster, and where its first shard is."""

    def __init__(self, world: ClusterWorld, partition: Literal["hash", "range"], shards: int) -> None:
        self.world = world
        self.name = world.new_keyspace(partition, shards=shards)
        with world.client() as db:
            first = db.status()["keyspaces"][self.name]["shards"][0]
        self.node = first["node"]
        self.shard: tuple[int, int] = first["id"], first["epoch"]
        with world.client(keyspace=self.name) as db:
            assert db.count() == 0, "its nodes know by now that they own it"


@pytest.fixture(scope="module")
def single(shared_cluster: ClusterWorld) -> Keyspace:
    """A keyspace of one shard."""
    return Keyspace(shared_cluster, "range", 1)


class Pipeline:
    """A raw connection to the keyspace: to a router, or to the node of its first shard."""

    def __init__(self, keyspace: Keyspace, target: str, *, ordered: bool) -> None:
        direct = target == "node"
        self._route = route_of(*keyspace.shard) if direct else None
        self._socket = keyspace.world.connect(keyspace.node if direct else "router-1", 20)
        self._answers = self._socket.makefile("rb")
        greeting = self._call(Call(0, 0, 0, None, Op.HELLO, raw(Identity("client", "pipeline").hello(ordered=ordered))))
        assert Hello.decode(greeting.payload).ordered == ordered
        self._call(Call(1, 0, 0, None, Op.CONTEXT, raw(Context(CONTEXT, keyspace.name, None, None))))

    def run(self, asked: list[Request]) -> list[Reply]:
        """Send all at once; the replies as they come. The id of each is the index of its request."""
        for index, request in enumerate(asked):
            request.id, request.ctx = index, CONTEXT
            if self._route is not None and not isinstance(request, Call):
                request.routes = [self._route] * len(request.keys)
        self._socket.sendall(b"".join(map(_frame, asked)))
        replies = [self._reply() for _ in asked]
        assert {reply.id for reply in replies} == set(range(len(asked)))
        return replies

    def close(self) -> None:
        self._answers.close()
        self._socket.close()

    def _call(self, call: Call) -> RawAnswer:
        self._socket.sendall(_frame(call))
        answer = self._reply()
        assert isinstance(answer, RawAnswer)
        return answer

    def _reply(self) -> Reply:
        reply = decode_reply(self._answers.read(int.from_bytes(self._answers.read(4), "big")))
        assert not isinstance(reply, Refused), reply
        assert isinstance(reply, RawAnswer) or not reply.problems, reply
        return reply


def _frame(request: Request) -> bytes:
    body = encode(request)
    return len(body).to_bytes(4, "big") + body


def put(value: bytes, *keys: bytes) -> Write:
    return Write(0, 0, 0, None, None, 0, 1, list(keys), [value] * len(keys))


def get(*keys: bytes) -> Read:
    return Read(0, 0, 0, None, list(keys))


def scan(start: bytes, stop: bytes | None, shards: list[tuple[int, int]] | None) -> Call:
    return Call(0, 0, 0, None, Op.SCAN, raw(ScanRequest(start, stop, False, False, 10, 1000, shards)))


def values_of(reply: Reply) -> list[bytes | None]:
    assert isinstance(reply, Values)
    return reply.values


def page_of(reply: Reply) -> tuple[list[bytes], list[bytes] | None]:
    assert isinstance(reply, RawAnswer)
    page = Page.decode(reply.payload)
    return page.keys, page.values


@pytest.mark.parametrize("target", TARGETS)
def test_on_an_ordered_connection_each_request_sees_those_before_it(single: Keyspace, target: str) -> None:
    asked: list[Request] = []
    for number in range(ROUNDS):
        value = b"%d" % number
        asked += [put(value, b"a"), get(b"a"), put(value, b"b"), get(b"b", b"a")]
    asked.append(scan(b"a", b"c", [single.shard]))
    pipeline = Pipeline(single, target, ordered=True)
    replies = pipeline.run(asked)
    pipeline.close()
    assert [reply.id for reply in replies] == list(range(len(asked))), "replies keep the order of the requests"
    for number in range(ROUNDS):
        value = b"%d" % number
        assert values_of(replies[4 * number + 1]) == [value]
        assert values_of(replies[4 * number + 3]) == [value, value]
    assert page_of(replies[4 * ROUNDS]) == ([b"a", b"b"], [value, value])


@pytest.mark.parametrize("partition", ["hash", *long_only("range")])
def test_on_an_ordered_connection_to_a_router_order_holds_over_shards_and_nodes(
    shared_cluster: ClusterWorld, partition: Literal["hash", "range"]
) -> None:
    asked: list[Request] = []
    for number in range(ROUNDS):
        value = b"%d" % number
        asked += [put(value, *APART), get(*APART)]
        asked += [put(value + b"+", key) for key in APART] + [get(*APART)]
        asked.append(scan(b"0", None, None))
    pipeline = Pipeline(Keyspace(shared_cluster, partition, 6), "router", ordered=True)
    replies = pipeline.run(asked)
    pipeline.close()
    assert [reply.id for reply in replies] == list(range(len(asked)))
    step = len(asked) // ROUNDS
    for number in range(ROUNDS):
        value = b"%d" % number
        assert values_of(replies[step * number + 1]) == [value] * len(APART)
        assert values_of(replies[step * number + step - 2]) == [value + b"+"] * len(APART)
        assert page_of(replies[step * number + step - 1]) == (APART, [value + b"+"] * len(APART))


@pytest.mark.parametrize("target", TARGETS)
def test_by_default_requests_under_way_together_have_no_order(single: Keyspace, target: str) -> None:
    key, old = b"c", b"old"
    pipeline = Pipeline(single, target, ordered=False)
    pipeline.run([put(old, key)])
    values = [b"%d" % number for number in range(ROUNDS)]
    asked: list[Request] = []
    for value in values:
        asked += [put(value, key), get(key)]
    replies = {reply.id: reply for reply in pipeline.run(asked)}
    seen = [values_of(replies[index])[0] for index in range(1, len(asked), 2)]
    assert set(seen) <= {old, *values}
    if target == "node":  # what a router sends on may reach the node in two parts
        assert seen[0] == old, "a read does not wait for the sync of the write before it"
    (last,) = pipeline.run([get(key)])
    assert values_of(last)[0] in values, "what was acknowledged is seen by what is sent afterwards"
    pipeline.close()
