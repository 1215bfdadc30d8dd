"""The fast path of a plain get: its frame goes straight to the node, and no `ClientCall` is created.

If anything but a plain success comes back, the call is created afterwards, and the usual code continues with it.

Invariant: ORDINARY is returned only if nothing was sent. All checks and errors are left to the usual code.
"""

from time import monotonic
from typing import Any

from shardkv.base.forks import SAME_PROCESS
from shardkv.client.core.calls import CallState, ReadCall, complete
from shardkv.client.core.fast_path import ORDINARY
from shardkv.client.core.outcome import Outcome
from shardkv.limits import Limits
from shardkv.transactions.inner_writes import RUNNING
from shardkv.wire.frames import Read, Values
lazy from shardkv.client.blocking.runner import BlockingRunner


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


def _continue(runner: BlockingRunner, call: ReadCall, outcome: Outcome, deadline: float) -> None:
    """Finish a call as `_run_one` does, given the outcome of its first request to a node."""
    transport, timeout_s = runner._transport, runner._timeout_s
    assert transport._nodes is not None
    call.request()
    complete(call, outcome)
    if transport._nodes._left_for_router(call):
        transport.exchange((call,), timeout_s, deadline)
    if call.state is not CallState.DONE:
        runner._drive((call,), timeout_s, deadline, None)
