"""The fast path of a plain get or put: its frame goes straight to the node, and no `ClientCall` is created.

If anything but a plain success comes back, the call is created afterwards, and the usual code continues with it.

Invariant: ORDINARY is returned only if nothing was sent. All checks and errors are left to the usual code.
"""

from time import monotonic
from typing import Any

from shardkv.base.forks import SAME_PROCESS
from shardkv.base.units import Ttl, seconds_to_ms
from shardkv.client.core import requests
from shardkv.client.core.calls import CallState, ReadCall, RowsCall, WriteCall, complete
from shardkv.client.core.fast_path import ORDINARY
from shardkv.client.core.outcome import Outcome
from shardkv.client.core.retries import TIMEOUT_S_MAX
from shardkv.limits import Limits
from shardkv.transactions.inner_writes import RUNNING
from shardkv.wire.checks import PUT
from shardkv.wire.frames import WANT_VERSIONS, Read, Values, Write, Written
lazy from shardkv.client.blocking.runner import BlockingRunner

VALUE_BYTES_MAX = 32 * 1024
"""The usual way copies a longer value less often."""


def get(runner: BlockingRunner, key: object, limits: Limits) -> Any:
    """Return the value, None, or ORDINARY."""
    nodes = runner._transport._nodes
    try:
        key = key.encode() if type(key) is str else key
    except UnicodeEncodeError:
        return ORDINARY
    if type(key) is not bytes or not 0 < len(key) <= limits.key_bytes_max:
        return ORDINARY
    if nodes is None or runner._closed or not SAME_PROCESS[0] or RUNNING.get():
        return ORDINARY
    read, deadline = Read(0, 0, 0, None, [key]), monotonic() + runner._timeout_s
    outcome = nodes.request_row(read, deadline)
    if type(outcome) is Values and len(outcome.values) == 1 and not outcome.problems and outcome.places is None:
        return outcome.values[0]
    if outcome is None:
        return ORDINARY
    call = ReadCall(read)
    _continue(runner, call, outcome, deadline)
    return call.values[0]


def put(runner: BlockingRunner, key: object, value: object, ttl: Ttl | None, limits: Limits) -> Any:
    """Return the new version, or ORDINARY."""
    nodes, sessions = runner._transport._nodes, runner._sessions
    try:
        key = key.encode() if type(key) is str else key
        value = value.encode() if type(value) is str else value
    except UnicodeEncodeError:
        return ORDINARY
    if type(key) is not bytes or not 0 < len(key) <= limits.key_bytes_max:
        return ORDINARY
    if type(value) is not bytes or not limits.value_bytes_max >= len(value) <= VALUE_BYTES_MAX:
        return ORDINARY
    if nodes is None or runner._closed or not SAME_PROCESS[0] or RUNNING.get():
        return ORDINARY
    ttl_ms = 0 if ttl is None else seconds_to_ms(ttl)
    if sessions is None or runner._timeout_s > TIMEOUT_S_MAX or (session := sessions.take_free()) is None:
        return ORDINARY
    write = Write(0, 0, 0, None, session.id, session.number, PUT, [key], [value], None, WANT_VERSIONS)
    write.ttl_ms = ttl_ms
    deadline, call, is_settled = monotonic() + runner._timeout_s, None, False
    try:
        outcome = nodes.request_row(write, deadline)
        if outcome is None:
            is_settled = True
            return ORDINARY
        if type(outcome) is Written and type(outcome.versions) is int and not outcome.problems:
            is_settled = True
            return outcome.versions
        call = WriteCall(write)
        call.session = session
        _continue(runner, call, outcome, deadline)
        return requests.version_of(call)
    finally:
        if is_settled:
            sessions.set_free(session)
        else:
            if call is None:  # interrupted: the write may still arrive, so the next one to its key must supersede it
                call = WriteCall(write)
                call.session = session
                call.request()
            sessions.take_back((call,))


def _continue(runner: BlockingRunner, call: RowsCall, outcome: Outcome, deadline: float) -> None:
    """Finish a call as `_run_one` does, given the outcome of its first request to a node."""
    transport, timeout_s = runner._transport, runner._timeout_s
    assert transport._nodes is not None
    call.request()
    complete(call, outcome)
    if transport._nodes._left_for_router(call):
        transport.exchange((call,), timeout_s, deadline)
    if call.state is not CallState.DONE:
        runner._drive((call,), timeout_s, deadline, None)
