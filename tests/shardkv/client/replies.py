"""Calls, replies and routes made by hand, for tests of the client's core."""

from collections.abc import Sequence
from typing import Any

from shardkv.client.core.calls import ClientCall, WriteCall
from shardkv.errors import ShardKVError
from shardkv.topology.documents import ShardDocument
from shardkv.topology.scatter import Routes
from shardkv.topology.view import KeyspaceView
from shardkv.wire.frames import Message, Problem, RawAnswer, Refused, Values, Write, Written, problem, refused, route_of
from shardkv.wire.messages import Kind, raw

VIEW = KeyspaceView(
    "default",
    "range",
    [
        ShardDocument(1, "default", b"", b"h", 4, "node-1"),
        ShardDocument(2, "default", b"h", b"p", 5, "node-2"),
        ShardDocument(3, "default", b"p", None, 6, "node-1"),
    ],
)
ROUTES = Routes("c1", 9, VIEW, {"node-1": "h:1", "node-2": "h:2"})
FIRST, SECOND, THIRD = route_of(1, 4), route_of(2, 5), route_of(3, 6)


def values(*found: bytes | None, versions: list[int] | None = None) -> Values:
    return Values(1, 0, list(found), versions)


def written(problems: Sequence[Problem] = (), **columns: Any) -> Written:
    return Written(1, 0, problems=list(problems), **columns)


def answer(message: Message) -> RawAnswer:
    """To a call."""
    return RawAnswer(1, 0, raw(message))


def refusal(error: ShardKVError) -> Refused:
    return refused(1, 0, error)


def of_shard(shard: int, error: ShardKVError, *places: int) -> Problem:
    """Why the rows at these places have no answer."""
    error.detail["shard"] = shard
    return problem(list(places), error)


def write(*keys: bytes, may_cut: bool = False, **columns: Any) -> WriteCall:
    return WriteCall(
        Write(0, 0, 0, None, None, 0, Kind.PUT, list(keys), [b"v-" + key for key in keys], **columns), may_cut=may_cut
    )


def sent(call: ClientCall) -> Any:
    return call.request()
