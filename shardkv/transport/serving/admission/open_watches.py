"""`WaitingCalls`: the watches of a server. They wait on purpose, so they have a limit of their own, `watches_max`.

Invariant: a waiting call counts against no limit on requests in flight, has no deadline, and does not delay a drain.
"""

from collections.abc import Iterator
from typing import Any

from shardkv.errors import ShardKVError
from shardkv.limits import KIB, Limits
from shardkv.transport.serving.admission.load_limits import overloaded
from shardkv.transport.serving.admission.open_request import AdmittedConnection
from shardkv.wire.frames import Call

BYTES_PER_CALL = 4 * KIB
"""A call counts once more for each such size of its payload, so that the limit also bounds their memory."""


class WaitingCalls[T]:
    """The waiting calls of all connections, each with the state that its service keeps."""

    def __init__(self, limits: Limits) -> None:
        self._weight, self._weight_max = 0, limits.watches_max
        self._calls: dict[AdmittedConnection, dict[int, tuple[T, int]]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._calls.values()))

    def __iter__(self) -> Iterator[T]:
        return iter([state for calls in self._calls.values() for state, _ in calls.values()])

    def add(self, connection: AdmittedConnection, call: Call, state: T) -> None:
        """Let an open call wait. Raises Overloaded."""
        weight = 1 + len(call.payload) // BYTES_PER_CALL
        if self._weight + weight > self._weight_max:
            raise overloaded(f"This process has {len(self)} watches, its limit (watches_max).", retry_after_s=1)
        self._weight += weight
        self._calls.setdefault(connection, {})[call.id] = state, weight
        connection.let_wait(call.id)

    def reply(self, connection: AdmittedConnection, request_id: int, reply: Any) -> None:
        """Answer a waiting call with a payload or an error."""
        calls = self._calls.get(connection)
        if calls is None or request_id not in calls:
            return
        self._weight -= calls.pop(request_id)[1]
        if not calls:
            del self._calls[connection]
        if isinstance(reply, ShardKVError):
            connection.fail(request_id, reply)
        else:
            connection.reply(request_id, reply)

    def remove_all(self, connection: AdmittedConnection) -> list[T]:
        """Forget the calls of a lost connection, and return their states."""
        calls = self._calls.pop(connection, {}).values()
        self._weight -= sum(weight for _, weight in calls)
        return [state for state, _ in calls]
