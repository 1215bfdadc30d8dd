"""Sends the requests of `ClusterBackend` as frames of a Redis connection."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from shardkv.errors import ConditionFailed, ShardKVError
from shardkv.transactions import backend
from shardkv.transactions.footprint import changed
from shardkv.wire.frames import Message, Read, Values, Write
from shardkv.wire.messages import Op, Page, ScanRequest
from shardkv.wire.transactions import Claimed, ClaimedRows, ClaimKind, ClaimRequest, Release
from shardkv_router.protocols.redis.database import Database
from shardkv_router.protocols.steps import Steps, call_frame, checked, write_error

T = TypeVar("T")

_OPS: dict[type, Op] = {ClaimRequest: Op.CLAIM, Release: Op.RELEASE, ScanRequest: Op.SCAN}


class KeysWatched(Exception):
    """A commit with WANT_UNWATCHED was refused. Nothing was written."""


def sent(db: Database, steps: backend.TransactionSteps[T], adjust: Callable[[Write], None] | None = None) -> Steps[T]:
    """Send the requests of an operation, and return its result. `adjust` may change each write first."""
    try:
        request, timeout_s = next(steps)
        while True:
            if adjust is not None and isinstance(request, Write):
                adjust(request)
            # A write gets the whole timeout of a command, since its end leaves the outcome unknown.
            deadline_ms = None if isinstance(request, Write) else max(1, round(1000 * timeout_s))
            try:
                answer = yield from answer_to(db, request, deadline_ms)
            except ShardKVError as error:
                request, timeout_s = steps.throw(error)
            else:
                request, timeout_s = steps.send(answer)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]


def answer_to(db: Database, request: Message, deadline_ms: int | None) -> Steps[Any]:
    """Send one request. Raises ShardKVError, and TransactionConflict for every kind of conflict."""
    frame = request if isinstance(request, Read | Write) else call_frame(_OPS[type(request)], request)
    frame.deadline_ms = deadline_ms
    reply = yield from db.send(frame)
    if reply is None:
        return _answer_of_empty_database(request)
    try:
        if isinstance(frame, Write) and (error := write_error(reply, len(frame.keys))):
            raise error
        checked(reply)
    except ConditionFailed as error:
        if error.detail.get("watched"):
            raise KeysWatched from error
        raise changed(error.detail.get("key")) from error
    return reply if frame is request else reply.payload


def _answer_of_empty_database(request: Message) -> Any:
    if isinstance(request, Read):
        return Values(0, 0, [None] * len(request.keys), [0] * len(request.keys))
    if isinstance(request, ScanRequest):
        return Page([], None, frontier=None, shards=None)
    if isinstance(request, ClaimRequest) and request.kind is ClaimKind.READ:
        return ClaimedRows(is_held=False)
    return Claimed([])
