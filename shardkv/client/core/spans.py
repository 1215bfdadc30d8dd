"""The names and attributes of spans, by OpenTelemetry's stable "Semantic conventions for database client spans".

Only a client with `tracing` imports this file.

Invariant: keys and values appear only on request. That includes the messages of errors, which can quote both.
"""

from collections.abc import Iterator, KeysView, Mapping, Sequence, ValuesView
from contextlib import contextmanager
from contextvars import ContextVar, Token
from itertools import islice
from typing import Any, Self

from opentelemetry import context, trace
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from shardkv.client.core.calls import ClientCall, PageCall, ReadCall, RowsCall
from shardkv.client.core.connection_settings import Target
from shardkv.client.core.transaction_calls import ClaimCall, CommitCall
from shardkv.errors import ShardKVError
from shardkv.layers.traced_call import SILENCE, TRACED_CALL
from shardkv.version import __version__
from shardkv.write_batch import WriteBatch

TEXT_LENGTH_MAX = 200
ITEMS_MAX = 10
KEY_ARGUMENTS = ("key", "keys", "start", "stop", "prefix", "ranges")
VALUE_ARGUMENTS = ("value", "values", "by")
CAUSE_DETAILS = ("shard", "node", "behind", "retry_after_ms", "in_doubt", "is_gone")
"""The details of an error that never have a key or a value."""
_TEXTS = (str, bytes, bytearray, memoryview)
_COLLECTIONS = (list, tuple, set, frozenset, KeysView, ValuesView)
"""Reading these has no effect. An iterator must be left to the call."""
_CALL_OF_OPERATION = {"divide": "partitions", "open_snapshot": "snapshot", "in_snapshot": "release"}
"""The operations of the wire whose calls have other names."""
_W3C = TraceContextTextMapPropagator()
_ATTEMPT: ContextVar[CallSpan | None] = ContextVar("shardkv_traced_attempt", default=None)


class ClientSpans:
    """Creates the spans of one client."""

    def __init__(self, target: Target, keyspace: str, tracing: object) -> None:
        self._tracer = trace.get_tracer("shardkv", __version__)
        self._keyspace = keyspace
        self.shows_values = tracing == "values"
        self._shows_keys = tracing in ("keys", "values")
        self._shown = KEY_ARGUMENTS * self._shows_keys + VALUE_ARGUMENTS * self.shows_values
        self._target = target
        self._common = {"db.system.name": "shardkv", "db.namespace": keyspace}

    def server(self) -> dict[str, Any]:
        """Return the attributes of the router in use. It stands for the cluster, since a call may reach many nodes."""
        bond = self._target.me.bond
        host, port = bond.router if bond is not None and bond.router is not None else self._target.addresses[0]
        return {"server.address": host, "server.port": port} if port else {"server.address": host}

    def call(self, operation: str, arguments: Mapping[str, Any], collection: str | None = None) -> CallSpan:
        """Start the span of a call, which covers all its requests. `collection`: its table or queue."""
        if isinstance(pairs := arguments.get("mapping"), Mapping):
            arguments = {"keys": pairs.keys(), "values": pairs.values()}
        elif isinstance(batch := arguments.get("batch"), WriteBatch):
            arguments = {"keys": batch.keys, "values": batch.values}
        elif isinstance(rows := arguments.get("keys"), Mapping):
            arguments = {**arguments, "keys": rows.keys()}
        attributes: dict[str, Any] = {
            f"db.query.parameter.{name}": _text(arguments[name])
            for name in self._shown
            if arguments.get(name) is not None and (name in VALUE_ARGUMENTS or _has_only_keys(name, arguments[name]))
        }
        if collection is not None:
            attributes["db.collection.name"] = collection
        keys = arguments.get("keys", arguments.get("ranges"))
        if isinstance(keys, _COLLECTIONS) and len(keys) > 1:
            attributes["db.operation.batch.size"] = len(keys)
        return CallSpan(self, self._start(operation, attributes, trace.SpanKind.CLIENT), covers_requests=True)

    def request(self, call: ClientCall) -> CallSpan:
        """Start the span of a request outside a call of the client: of a scan, a snapshot or a transaction."""
        span = self._request(call)
        attempt = _ATTEMPT.get()
        span.can_fail = attempt is None or not attempt.is_open  # only its attempt knows whether another follows
        return span

    def _request(self, call: ClientCall) -> CallSpan:
        if isinstance(call, RowsCall):
            operation = "get" if isinstance(call, ReadCall) else "commit" if isinstance(call, CommitCall) else "write"
            return self.call(operation, {"keys": call.rows.keys})
        if isinstance(call, PageCall):
            return self.call("scan", {"start": call.scan.start, "stop": call.scan.stop})
        kind = call._message.kind if isinstance(call, ClaimCall) else call.op
        return self.call(_CALL_OF_OPERATION.get(kind.name.lower(), kind.name.lower()), {})

    def group(self, operation: str) -> CallSpan:
        """Start a span whose calls have their own spans, such as that of a transaction."""
        return CallSpan(self, self._start(operation, {}, trace.SpanKind.INTERNAL), covers_requests=False)

    def attempt(self, number: int) -> CallSpan:
        """Start the span of an attempt of a transaction."""
        span = self.group("attempt")
        span.span.set_attribute("shardkv.attempt", number)
        span.tokens.append(_ATTEMPT.set(span))
        return span

    def job(self, queue: str, id: str, attempt: int, trace_parent: str) -> CallSpan:
        """Start the span of one run of a job. It links to `trace_parent`, the span in which the job was put."""
        put = trace.get_current_span(_W3C.extract({"traceparent": trace_parent}, context.Context())).get_span_context()
        attributes = {"db.collection.name": queue, "messaging.message.id": id, "shardkv.attempt": attempt}
        span = self._start("process", attributes, trace.SpanKind.CONSUMER, [trace.Link(put)] if put.is_valid else ())
        return CallSpan(self, span, covers_requests=False)

    def cause(self, error: BaseException) -> dict[str, Any]:
        """Return the attributes for the cause of a failure or a retry."""
        if not isinstance(error, ShardKVError):
            return {"error.type": f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")}
        attributes: dict[str, Any] = {"error.type": error.code, "db.response.status_code": error.code}
        for name in CAUSE_DETAILS:
            if isinstance(error.detail.get(name), str | int):
                attributes[f"shardkv.error.{name}"] = error.detail[name]
        if self._shows_keys and error.detail.get("key") is not None:
            attributes["shardkv.error.key"] = _text(error.detail["key"])
        return attributes

    def _start(
        self, operation: str, attributes: dict[str, Any], kind: trace.SpanKind, links: Sequence[trace.Link] = ()
    ) -> trace.Span:
        if context.get_value(context._SUPPRESS_INSTRUMENTATION_KEY):
            return trace.NonRecordingSpan(trace.get_current_span().get_span_context())
        target = attributes.get("db.collection.name", self._keyspace)
        attributes = {**self._common, **self.server(), "db.operation.name": operation, **attributes}
        return self._tracer.start_span(f"{operation} {target}", kind=kind, attributes=attributes, links=links)


class CallSpan:
    """A span that is the current one until `end`, or the end of its `with` block."""

    def __init__(self, spans: ClientSpans, span: trace.Span, *, covers_requests: bool) -> None:
        self.span = span
        self.is_open = True
        self.can_fail = True
        """Whether an error sets the status of the span. If not, it only adds attributes: the call may still succeed."""
        self._spans = spans
        self._detours: set[str] = set()
        self.tokens: list[Token[Any]] = [TRACED_CALL.set(self if covers_requests else None)]
        """The changes of context variables that its end undoes."""
        self._outer_context = context.attach(trace.set_span_in_context(span))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.end(error)

    def on_retry(self, cause: ShardKVError) -> None:
        self.span.add_event("shardkv.retry", self._spans.cause(cause))

    def on_detour(self, node: str) -> None:
        if node not in self._detours:  # a call may have many requests, and a span keeps few events
            self._detours.add(node)
            self.span.add_event("shardkv.detour", {"shardkv.node": node})

    def note_failure(self, error: BaseException | str) -> None:
        """`error` is a string if a program has failed a job with one."""
        self.span.set_attributes({"error.type": "job_failed"} if isinstance(error, str) else self._spans.cause(error))
        if self.can_fail:
            description = _text(error) if self._spans.shows_values else None
            self.span.set_status(trace.Status(trace.StatusCode.ERROR, description))

    def end(self, error: BaseException | None) -> None:
        self.is_open = False
        self.span.set_attributes(self._spans.server())  # the call may have connected to another router
        if isinstance(error, Exception):  # a cancellation is no failure
            self.note_failure(error)
        self.span.end()
        try:
            for token in self.tokens:
                token.var.reset(token)
        except ValueError:  # FastAPI enters and leaves a blocking dependency in two contexts, and drops both
            return
        context.detach(self._outer_context)


def trace_parent() -> str:
    """Return the W3C `traceparent` of the current span; empty if there is none."""
    carrier: dict[str, str] = {}
    _W3C.inject(carrier)
    return carrier.get("traceparent", "")


@contextmanager
def without_spans() -> Iterator[None]:
    outer = TRACED_CALL.set(SILENCE)
    try:
        yield
    finally:
        TRACED_CALL.reset(outer)


def is_covered() -> bool:
    """Return whether the current code is a part of a call that has a span."""
    call = TRACED_CALL.get()
    return call is not None and call.is_open


def _has_only_keys(name: str, argument: object) -> bool:
    """Return whether the text of an argument shows only keys. A program may pass rows or records by mistake."""
    if name not in ("keys", "ranges"):
        return isinstance(argument, _TEXTS)
    if not isinstance(argument, _COLLECTIONS):
        return False
    kinds = (*_TEXTS, tuple) if name == "ranges" else _TEXTS
    return all(isinstance(item, kinds) for item in islice(argument, ITEMS_MAX))


def _text(value: object) -> str:
    items = islice(value, ITEMS_MAX) if isinstance(value, _COLLECTIONS) else [value]
    text = ", ".join(map(_text_of_item, items))[:TEXT_LENGTH_MAX]
    return text.encode(errors="backslashreplace").decode()  # an exporter would fail on a lone surrogate


def _text_of_item(item: object) -> str:
    if isinstance(item, bytes | bytearray | memoryview):
        return bytes(item[:TEXT_LENGTH_MAX]).decode(errors="backslashreplace")
    return str(item)[:TEXT_LENGTH_MAX]
