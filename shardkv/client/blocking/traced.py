"""Generated from client/aio/traced.py by `python -m tests.make_client`: change that file."""

import inspect
from collections.abc import Callable
from functools import cache, wraps
from typing import Any

from shardkv.client.core.calls import ClientCall
from shardkv.client.core.spans import ClientSpans, is_covered, trace_parent, without_spans
from shardkv.client.core.tracing import note_retry
from shardkv.errors import TransactionConflict
from shardkv.public import defining_module

Method = Callable[..., Any]

CALLS = (
    *("put", "get", "exists", "delete", "pop", "incr", "ttl", "expire", "persist"),
    *("put_many", "batch_put", "get_many", "delete_many", "write", "append"),
    *("scan_many", "count", "delete_range", "partitions", "queue_names", "ping", "status"),
)
OPENING_CALLS = ("snapshot", "watch", "subscribe")
LAYER_CALLS = (
    *("get", "get_many", "page", "count", "put", "put_many", "update", "delete", "load"),
    *("add_index", "add_indexes", "drop_index", "upgrade", "verify", "migrate", "drop", "_batch"),
    *("put_periodic", "finish_many", "counts", "find", "id_of", "cancel", "jobs"),
    *("purge_waiting", "dead_letters", "retry_dead", "purge_dead"),
    *("publish", "publish_many", "subscribe"),
    *("append", "read", "last", "trim"),
)
TAKES = ("take", "take_many", "_take_any")
JOB_CALLS = ("finish", "fail", "release", "extend")
LOCK_CALLS = ("acquire", "extend", "release", "__exit__", "_extend_if_due")
OPERATIONS = {"_batch": "scan", "_take_any": "take_any", "__exit__": "release", "_extend_if_due": "extend"}
"""The names of the spans of methods that a program does not call by name."""


def trace_client(client: Any, spans: ClientSpans) -> None:
    client._layers.trace_parent = trace_parent
    _trace(client, "client", spans)


def _trace(thing: Any, role: str, spans: ClientSpans, collection: str | None = None) -> Any:
    thing.__class__ = _traced_class(thing.__class__, role)
    thing._spans = spans
    thing._traced_collection = collection
    return thing


@cache
def _traced_class(base: type, role: str) -> type:
    members: dict[str, Any] = {"__module__": defining_module(base), "__slots__": ()}
    for name, wrap in _WRAPPERS[role].items():
        if method := getattr(base, name, None):
            members[name] = wraps(method)(wrap(name, method))
    return type(base.__name__, (base,), members)


def _call(name: str, method: Method) -> Method:
    parameters = [*inspect.signature(method).parameters][1:]

    def traced(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if is_covered():
            return method(self, *args, **kwargs)
        with self._spans.call(name, dict(zip(parameters, args, strict=False)) | kwargs):
            result = method(self, *args, **kwargs)
        return _trace(result, "snapshot", self._spans) if name == "snapshot" else result

    return traced


def _requests(name: str, method: Method) -> Method:
    def traced(self: Any, calls: Any, /, *args: Any, **kwargs: Any) -> Any:
        if calls and not is_covered():
            with self._spans.request(calls if isinstance(calls, ClientCall) else calls[0]):
                return method(self, calls, *args, **kwargs)
        try:
            return method(self, calls, *args, **kwargs)
        except TransactionConflict as conflict:  # of an atomic batch, whose attempts have no spans
            note_retry(conflict)
            raise

    return traced


def _group(name: str, method: Method) -> Method:
    def traced(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if is_covered():
            return method(self, *args, **kwargs)
        with self._spans.group(name):
            return method(self, *args, **kwargs)

    return traced


def _layer_call(name: str, method: Method) -> Method:
    """Wrap a call whose requests may fail although it succeeds, such as the attempts to take a lock."""

    def traced(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if is_covered():
            return method(self, *args, **kwargs)
        # Of all layers, only a lock has a name that is a key.
        arguments = {"key": self.name} if hasattr(type(self), "fence") else {}
        with self._spans.call(OPERATIONS.get(name, name), arguments, self._traced_collection):
            return method(self, *args, **kwargs)

    return traced


def _take(name: str, method: Method) -> Method:
    take = _layer_call(name, method)

    def traced(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if is_covered():  # the outer call traces the jobs
            return method(self, *args, **kwargs)
        result = take(self, *args, **kwargs)
        for job in result if isinstance(result, list) else filter(None, [result]):
            _trace(job, "job", self._spans, job.queue)
        return result

    return traced


def _accessor(name: str, method: Method) -> Method:
    """Wrap a method that makes no request, but returns an object that does."""

    def traced(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        result = method(self, *args, **kwargs)
        if name == "transaction":
            return result if is_covered() else _trace(result, "attempts", self._spans)
        if name == "lock":
            return _trace(result, "lock", self._spans)
        if name in ("topic", "log"):  # its name is more like a key: programs have one for each user
            return _trace(result, "layer", self._spans)
        return _trace(result, "layer", self._spans, result.name if name == "queue" else result._table.name)

    return traced


def _silent(name: str, method: Method) -> Method:
    def traced(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        with without_spans():
            return method(self, *args, **kwargs)

    return traced


def _enter_attempt(name: str, method: Method) -> Method:
    def traced(self: Any) -> Any:
        span = self._spans.attempt(self._runs + 1)
        try:
            tx = method(self)
        except BaseException as error:
            span.end(error)
            raise
        self._attempt_span = span
        return tx

    return traced


def _leave_attempt(name: str, method: Method) -> Method:
    def traced(self: Any, kind: object, error: BaseException | None, traceback: object) -> Any:
        try:
            is_repeated = method(self, kind, error, traceback)
            self._attempt_span.can_fail = error is not None and not is_repeated
            return is_repeated
        except BaseException as later_error:
            error = later_error
            raise
        finally:
            self._attempt_span.end(self._attempt.conflict or error)

    return traced


def _job_span(name: str, method: Method) -> Method:
    def traced(self: Any, job: Any) -> Any:
        return _start_job(_trace(job, "job", self._spans, job.queue))

    return traced


def _start_job(job: Any) -> Any:
    job._run_span = job._spans.job(job.queue, job.id, job.attempt, job._stored.header.trace)
    return job._run_span


def _note_failure(name: str, method: Method) -> Method:
    def traced(self: Any, error: BaseException | str) -> None:
        if (span := getattr(self, "_run_span", None)) is not None and span.is_open:
            span.note_failure(error)

    return traced


def _enter_job(name: str, method: Method) -> Method:
    def traced(self: Any) -> Any:
        result = method(self)
        _start_job(self)
        return result

    return traced


def _leave_job(name: str, method: Method) -> Method:
    def traced(self: Any, kind: object, error: BaseException | None, traceback: object) -> Any:
        try:
            with without_spans():
                return method(self, kind, error, traceback)
        except BaseException as later_error:
            error = later_error
            raise
        finally:
            self._run_span.end(error)

    return traced


_WRAPPERS: dict[str, dict[str, Callable[[str, Method], Method]]] = {
    "client": {
        **dict.fromkeys(CALLS + OPENING_CALLS, _call),
        **dict.fromkeys(("_run", "_run_one", "_patient_page"), _requests),
        **dict.fromkeys(("transaction", "table", "queue", "topic", "log", "lock"), _accessor),
        "transact": _group,
        **dict.fromkeys(("_ask_lock_position", "_renew"), _silent),
    },
    "snapshot": {"table": _accessor, "close": _layer_call},
    "layer": {
        **dict.fromkeys(LAYER_CALLS, _layer_call),
        **dict.fromkeys(TAKES, _take),
        "index": _accessor,
        "_job_span": _job_span,
    },
    "job": {
        **dict.fromkeys(JOB_CALLS, _layer_call),
        "__enter__": _enter_job,
        "__exit__": _leave_job,
        "_note_failure": _note_failure,
    },
    "lock": dict.fromkeys(LOCK_CALLS, _layer_call),
    "attempts": {"__enter__": _enter_attempt, "__exit__": _leave_attempt},
}
