"""No field of a request can make a server build a large structure."""

import tracemalloc

import msgspec
import pytest
from msgspec import inspect

from shardkv.errors import InvalidArgument
from shardkv.wire import backup, frames, messages, snapshot, transactions, watch
from shardkv.wire.frames import COLUMN_LENGTH_HARD_MAX, Message, encode
from shardkv.wire.messages import Count, CountReply, CountSoFar, Hello, ShardProblem

REPLIES = {"Problem", "Values", "Written", "Answer", "RawAnswer", "Refused", "ShardProblem", "Page", "CountReply"}
REPLIES |= {"RoutesReply", "MetaEntries", "BackupPinned", "ListedTables", "PinnedShard", "WatchPage", "WatchAnswer"}
MESSAGES = {
    name: kind
    for module in (frames, messages, backup, snapshot, transactions, watch)
    for name, kind in vars(module).items()
    if isinstance(kind, type) and issubclass(kind, Message) and name not in REPLIES
}


def is_bounded(kind):
    match kind:
        case inspect.StructType():
            return all(is_bounded(field.type) for field in kind.fields)
        case inspect.UnionType():
            return all(map(is_bounded, kind.types))
        case inspect.TupleType():
            return all(map(is_bounded, kind.item_types))
        case inspect.CollectionType():
            return 0 < (kind.max_length or 0) <= COLUMN_LENGTH_HARD_MAX and is_bounded(kind.item_type)
    return not isinstance(kind, inspect.AnyType | inspect.DictType)


def test_every_list_in_every_request_has_a_limit():
    assert {"Count", "Write", "BackupPin"} <= MESSAGES.keys()
    assert [name for name, kind in MESSAGES.items() if not is_bounded(inspect.type_info(kind))] == []


def test_the_problems_of_a_count_are_repeated_without_being_decoded():
    reply = CountReply(7, None, [ShardProblem(1, "code", "message", {"x": [[]] * 200_000}, "")], [(2, b"k")])
    payload = encode([b"", None, True, msgspec.structs.astuple(reply)[:4], None, [], False])
    assert payload == encode(Count(b"", None, True, CountSoFar.of(reply)))
    tracemalloc.start()
    so_far = Count.decode(payload).so_far
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < len(payload)
    assert msgspec.msgpack.decode(so_far.problems[0], type=ShardProblem) == reply.problems[0]


def test_a_long_hello_is_refused_by_its_size():
    with pytest.raises(InvalidArgument, match="the limit is 65536"):
        Hello.decode(encode(["shardkv", 2, "client", "x" * 70_000, None, 0]))
