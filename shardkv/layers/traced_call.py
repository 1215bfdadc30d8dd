"""The call whose span covers the current code. Clients and layers share it. It imports no OpenTelemetry."""

from contextvars import ContextVar
from typing import Protocol

from shardkv.errors import ShardKVError


class RetryListener(Protocol):
    is_open: bool
    """False once the call has ended. A task that the call has started may outlast it."""

    def on_retry(self, cause: ShardKVError) -> None: ...

    def on_detour(self, node: str) -> None: ...


TRACED_CALL: ContextVar[RetryListener | None] = ContextVar("shardkv_traced_call", default=None)
"""The span that covers the requests of the current code."""


class _Silence:
    is_open = True

    def on_retry(self, cause: ShardKVError) -> None:
        pass

    def on_detour(self, node: str) -> None:
        pass


SILENCE: RetryListener = _Silence()
"""As the `TRACED_CALL` of background work, it keeps requests that the program has not made from getting spans."""
