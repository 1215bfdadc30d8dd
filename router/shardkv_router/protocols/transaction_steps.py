"""Runs the steps of `shardkv.transactions` as those of a command."""

from collections.abc import Callable
from itertools import repeat
from time import monotonic
from typing import Any

from shardkv.errors import ShardKVError
from shardkv.limits import Limits
from shardkv.transactions.backend import TransactionSteps
from shardkv.transactions.buffered_write import BufferedWrite
from shardkv.transactions.cluster import ClusterBackend
from shardkv.transactions.retries import Retries
from shardkv.wire.checks import PUT
from shardkv.wire.frames import Message, Read, Request, Write
from shardkv.wire.messages import Op, ScanRequest
from shardkv.wire.transactions import ClaimRequest, Release
from shardkv_router.protocols.backend import ProtocolBackend
from shardkv_router.protocols.steps import Steps, call_frame, checked, write_error

_OPS: dict[type, Op] = {ClaimRequest: Op.CLAIM, Release: Op.RELEASE, ScanRequest: Op.SCAN}


def run_steps[T](steps: TransactionSteps[T], answer_to: Callable[[Message, int | None], Steps[Any]]) -> Steps[T]:
    """Send the requests of an operation, and return its result. `answer_to` takes one and its `deadline_ms`."""
    try:
        request, timeout_s = next(steps)
        while True:
            # A write gets the whole timeout of a command, since its end leaves the outcome unknown.
            deadline_ms = None if isinstance(request, Write) else max(1, round(1000 * timeout_s))
            try:
                answer = yield from answer_to(request, deadline_ms)
            except ShardKVError as error:
                request, timeout_s = steps.throw(error)
            else:
                request, timeout_s = steps.send(answer)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]


def frame_for(request: Message, deadline_ms: int | None) -> Request:
    """Return the frame of a transaction's request."""
    frame = request if isinstance(request, Read | Write) else call_frame(_OPS[type(request)], request)
    frame.deadline_ms = deadline_ms
    return frame


def answer_in(reply: Any, request: Message) -> Any:
    """Return the answer to a transaction's request, or raise the error in its reply."""
    if isinstance(request, Write) and (error := write_error(reply, len(request.keys))):
        raise error
    checked(reply)
    return reply if isinstance(request, Read | Write) else reply.payload


def put_atomically(backend: ProtocolBackend, limits: Limits, keys: list[bytes], values: list[bytes]) -> Steps[None]:
    """Store all values in the keyspace `default`, or none. Raises BatchTooLarge before it has written anything."""
    timeout_s = backend.options.command_timeout_ms / 1000
    cluster = ClusterBackend(backend.new_owner(), limits, timeout_s, may_pin=False)
    changes = dict(zip(keys, map(BufferedWrite, repeat(PUT), values, repeat(0)), strict=True))
    yield from run_steps(Retries(cluster, limits, timeout_s, monotonic).write(changes, {}), _answer_to)


def _answer_to(request: Message, deadline_ms: int | None) -> Steps[Any]:
    (reply,) = yield [frame_for(request, deadline_ms)]
    return answer_in(reply, request)
