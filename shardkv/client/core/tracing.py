"""What every client knows of tracing: its argument, and where to report events. It imports no OpenTelemetry."""

from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.layers.traced_call import TRACED_CALL
lazy from shardkv.base.extras import require_extras


def note_retry(cause: ShardKVError) -> None:
    """Tell the span of the current call, if it has one, why a request is sent again."""
    call = TRACED_CALL.get()
    if call is not None and call.is_open:
        call.on_retry(cause)


def note_detour(node: str) -> None:
    """Report to the span of the current call that it goes through a router, for lack of a connection to `node`."""
    call = TRACED_CALL.get()
    if call is not None and call.is_open:
        call.on_detour(node)


def wants_tracing(tracing: object) -> bool:
    """Check the argument `tracing`. Raises InvalidArgument, also if the extra is missing."""
    if tracing is None or tracing is False:
        return False
    if tracing is not True and tracing not in ("keys", "values"):
        raise InvalidArgument(f'tracing must be True, False, "keys" or "values", got {tracing!r:.40}.')
    require_extras(["tracing"])
    return True
