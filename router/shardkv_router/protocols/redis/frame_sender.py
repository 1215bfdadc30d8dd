"""Sends the requests of `ClusterBackend` as frames of a Redis connection."""

from collections.abc import Callable
from typing import Any

from shardkv.errors import ConditionFailed
from shardkv.transactions import backend
from shardkv.transactions.footprint import changed
from shardkv.wire.frames import Message, Read, Values, Write
from shardkv.wire.messages import Page, ScanRequest
from shardkv.wire.transactions import Claimed, ClaimedRows, ClaimKind, ClaimRequest
from shardkv_router.protocols.redis.database import Database
from shardkv_router.protocols.steps import Steps
from shardkv_router.protocols.transaction_steps import answer_in, frame_for, run_steps


class KeysWatched(Exception):
    """A commit with WANT_UNWATCHED was refused. Nothing was written."""


def sent[T](
    db: Database, steps: backend.TransactionSteps[T], adjust: Callable[[Write], None] | None = None
) -> Steps[T]:
    """Send the requests of an operation, and return its result. `adjust` may change each write first."""

    def answer(request: Message, deadline_ms: int | None) -> Steps[Any]:
        if adjust is not None and isinstance(request, Write):
            adjust(request)
        return answer_to(db, request, deadline_ms)

    return run_steps(steps, answer)


def answer_to(db: Database, request: Message, deadline_ms: int | None) -> Steps[Any]:
    """Send one request. Raises ShardKVError, and TransactionConflict for every kind of conflict."""
    if isinstance(request, Write | ClaimRequest):
        deadline_ms = _deadline_for(db, request, deadline_ms)
    reply = yield from db.send(frame_for(request, deadline_ms))
    if reply is None:
        return _answer_of_empty_database(request)
    try:
        return answer_in(reply, request)
    except ConditionFailed as error:
        if error.detail.get("watched"):
            raise KeysWatched from error
        raise changed(error.detail.get("key")) from error


def _deadline_for(db: Database, request: Write | ClaimRequest, deadline_ms: int | None) -> int | None:
    """Give a large commit or claim the time that its keys would have in several requests."""
    keys = len(request.keys) + (len(request.exclusive) if isinstance(request, ClaimRequest) else 0)
    if keys <= db.request_keys_max:
        return deadline_ms
    return (deadline_ms or db.backend.options.command_timeout_ms) * keys // db.request_keys_max


def _answer_of_empty_database(request: Message) -> Any:
    if isinstance(request, Read):
        return Values(0, 0, [None] * len(request.keys), [0] * len(request.keys))
    if isinstance(request, ScanRequest):
        return Page([], None, frontier=None, shards=None)
    if isinstance(request, ClaimRequest) and request.kind is ClaimKind.READ:
        return ClaimedRows(is_held=False)
    return Claimed([])
