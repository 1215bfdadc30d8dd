"""Celery's result backend. Results have Celery's usual keys and encoding; `chords.py` keeps the progress of chords.

Invariant: a stored SUCCESS is never replaced, even by a second run of the task at the same moment.
"""

import itertools
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from celery import states
from celery._state import get_current_worker_task
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import maybe_signature
from celery.exceptions import ChordError, ImproperlyConfigured
from celery.result import GroupResult, allow_join_result, result_from_tuple
from celery.utils.functional import _regen

from shardkv.base.log_events import event
from shardkv.base.outages import is_outage
from shardkv.base.units import counted
from shardkv.client.blocking.client import Client
from shardkv.client.core.connection_settings import timeout_in
from shardkv.contrib.celery.chords import ChordProgress
from shardkv.contrib.celery.result_options import read_options
from shardkv.contrib.celery.result_values import ResultValues
from shardkv.contrib.celery.urls import masked
from shardkv.contrib.clients import shared_client
from shardkv.errors import ShardKVError

log = logging.getLogger(__name__)

DEFAULT_TIMEOUT_S = 30.0
"""Far longer than a failover: Celery fails a task whose result it cannot store."""
SENDING_TIMEOUT_S = 15.0
"""For the `delay` of a chord outside a worker, as in the broker. It is below the limit of a web request."""
POLL_INTERVAL_MIN_S = 0.002
POLL_SHARE = 0.1
"""A waiter pauses for this share of the time that it has waited, so polling adds at most that much to its wait."""
POLL_TIMEOUT_S = 2.0
"""The timeout of a waiter's read, unless the last one failed. In an outage, the wait ends at most this late."""

Meta = dict[str, Any]
"""Celery's record of a task: its `status`, `result` and more."""


class ShardKVResultBackend(KeyValueStoreBackend):
    """Celery's result backend, for any broker. Celery creates one for each thread; they share their clients.

    `result_backend_transport_options` can have:

    - `timeout`: seconds that each call waits for the cluster before it raises an error. `{"retry_policy": {"timeout":
      ...}}` means the same. Default: 30, but 15 for starting a chord outside a worker. With
      `result_backend_always_retry`, Celery then tries again. `result.get()` waits for its own `timeout`, and `delay` of
      a task calls only the broker.
    - `global_keyprefix`: the start of every key. Celery adds `_`, unless it ends with one of `:_-.`. Default: none.
    - `result_chord_ordered`: with False, the body gets the results in the order in which their tasks returned. A header
      with nested groups keeps its order. Default: True.

    Celery's general `result_` settings apply, such as `result_serializer` and `result_extended`. The other options of
    its Redis backend have no effect, and each logs `result_option_has_no_effect` once, with advice on what replaces it.
    With users, grant `write` on the prefix `celery`, or on `shop_celery` if `global_keyprefix` is `shop`.

    A result that is larger than a value, 16 MiB, is stored in pieces. Readers see all of it or nothing, and the pieces
    expire or are deleted with it. If a worker dies while it writes them, they expire up to an hour later than a result
    would. Without `result_expires`, they stay until that task's result is stored or forgotten.

    `result.get()` polls. Its pauses start at 2 ms, and grow to a tenth of the time that it has waited, up to
    `interval`.

    A chord counts each task once, and the worker of its last task sends the body. It can run for any time, as long as
    one of its tasks returns every `result_expires`. To allow longer pauses, set `result_chord_expires`. The keys of a
    chord that never finishes expire within twice that time.
    """

    chord_keyprefix: Any = "celery-chord-"  # Celery adds `global_keyprefix`, and encodes it
    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True
    supports_failure_expires = True

    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        super().__init__(app=app, url=url, **options)
        if url is None:
            raise ImproperlyConfigured("The result backend needs a URL, such as shardkv://127.0.0.1:7400.")
        self._options = read_options(app.conf)
        if self._options.timeout_s is None:
            self._options = replace(self._options, timeout_s=timeout_in(url))
        timeout_s = self._options.timeout_s
        self._db = shared_client(url, timeout=DEFAULT_TIMEOUT_S if timeout_s is None else timeout_s)
        self._values = ResultValues(self._db, root=self.task_keyprefix.decode())

    @property
    def _sending_db(self) -> Client[bytes]:
        if self._options.timeout_s is None and get_current_worker_task() is None:
            return shared_client(self.url, timeout=SENDING_TIMEOUT_S)
        return self._db

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        return str(self.url) if include_password else masked(self.url)

    def exception_safe_to_retry(self, exc: BaseException) -> bool:
        return is_outage(exc)

    # Keys and values

    def get(self, key: bytes) -> bytes | None:
        return self._values.get(key)

    def mget(self, keys: list[bytes]) -> list[bytes | None]:
        found = self._db.get_many(keys)
        return [self._values.expand(key, found[key]) for key in keys]

    def set(self, key: bytes, value: bytes | str) -> None:
        self._values.put(key, value, self._ttl())

    def delete(self, key: bytes) -> None:
        self._values.delete(key)

    def _ttl(self, setting: str | None = None) -> float | None:
        """Return the seconds in `setting`, by default those in `result_expires`. None: never."""
        seconds = self.app.conf.get(setting) if setting else None
        return (self.expires if seconds is None else self.prepare_expires(seconds)) or None

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: str | None = None, request: Any = None, **_: Any
    ) -> Any:
        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        meta["task_id"] = task_id.decode() if isinstance(task_id, bytes) else task_id
        ttl = self._ttl("result_failure_expires" if state == states.FAILURE else None)
        self._values.put(self.get_key_for_task(task_id), self.encode(meta), ttl, self._is_success)
        return result

    def _is_success(self, data: bytes) -> bool:
        return bool(self.decode(data)["status"] == states.SUCCESS)

    # Waiting

    def wait_for_pending(self, result: Any, callback: Any = None, propagate: bool = True, **options: Any) -> Any:
        self._ensure_not_eager()
        for _, meta in self.get_many([result.id], **options):
            result._maybe_set_cache(meta)
        return result.maybe_throw(propagate=propagate, callback=callback)

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = 0.5,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        max_iterations: int | None = None,
        READY_STATES: frozenset[str] = states.READY_STATES,
        **_: Any,
    ) -> Iterator[tuple[str, Meta]]:
        """Yield the id and record of each task once it is ready. Polls quickly at first, and at last every `interval`.

        An outage raises no error before `timeout`, unless `max_iterations` limits the polls.
        """
        waiting: dict[str, bytes | None] = dict.fromkeys(task_ids)
        started = time.monotonic()
        read_s = POLL_TIMEOUT_S
        for iteration in itertools.count(1):
            outage = None
            try:
                changes = self._read_changes(waiting, None if max_iterations else read_s)
            except ShardKVError as error:
                if max_iterations or not is_outage(error):
                    raise
                changes = []
                outage = error
            for task_id, meta in changes:
                if on_message is not None:
                    on_message(meta)
                if meta["status"] in READY_STATES:
                    del waiting[task_id]
                    yield task_id, meta
            if not waiting or iteration == max_iterations:
                return
            if on_interval is not None:
                on_interval()
            waited_s = time.monotonic() - started
            left_s = math.inf if timeout is None else timeout - waited_s
            if left_s <= 0:
                raise self.TimeoutError(f"{counted(len(waiting), 'task')} not ready after {timeout} s.") from outage
            # Large results may need longer than one read gets, however often it is repeated.
            read_s = max(POLL_TIMEOUT_S, 0 if outage is None else min(2 * read_s, left_s, self._db._timeout_s))
            time.sleep(min(max(waited_s * POLL_SHARE, POLL_INTERVAL_MIN_S), interval or 0.5, left_s))

    def _read_changes(self, seen: dict[str, bytes | None], timeout: float | None) -> list[tuple[str, Meta]]:
        """Return the tasks whose stored record differs from that in `seen`, and update it."""
        ids = {self.get_key_for_task(task_id): task_id for task_id in seen}
        found = self._db.get_many(ids, timeout=timeout)
        # `seen` changes only after the last read, which may fail.
        changed = {key: self._values.expand(key, stored) for key, stored in found.items() if stored != seen[ids[key]]}
        changes = []
        for key, data in changed.items():
            seen[ids[key]] = found[key]
            if data is not None:
                changes.append((ids[key], self.decode_result(data)))
        return changes

    # Chords

    def _chord(self, group_id: str, db: Client[bytes]) -> ChordProgress:
        return ChordProgress(db, self.chord_keyprefix.decode(), group_id, self._ttl("result_chord_expires"))

    def apply_chord(self, header_result_args: tuple[str, Any], body: Any, **_: Any) -> None:
        group_id, results = header_result_args[:2]
        # The header of a generator must stay lazy, and its results stay flat, as with Celery's Redis backend.
        is_nested = not isinstance(results, _regen) and any(isinstance(result, GroupResult) for result in results)
        header = self.encode(self.app.GroupResult(*header_result_args).as_tuple()) if is_nested else None
        self._chord(group_id, self._sending_db).start(header)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        self._chord(group_id, self._sending_db).set_size(chord_size)

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        self._chord(chord_id, self._sending_db).add_task()

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        if not (request.group and request.id):
            return
        chord = self._chord(request.group, self._db)
        outcome = self.encode([request.group_index, request.id, state, self.encode_result(result, state)])
        self._ensure_retryable(chord.record, request.id, request.group_index, outcome)
        self._ensure_retryable(chord.send_if_complete, partial(self._send_body, chord, request))

    def _send_body(self, chord: ChordProgress, request: Any, size: int) -> None:
        """Send the body with the results of the header. If one has failed, or sending does, fail the body."""
        body = maybe_signature(request.chord, app=self.app)
        # An outage in these reads is no failure of the chord: the caller may retry.
        outcomes = chord.outcomes()
        header = chord.header()
        try:
            self.app.amqp._retry_publish(body.delay, self._header_results(outcomes, header, size))
        except Exception as error:
            log.exception(event("chord_failed", group=request.group))
            failure = error if isinstance(error, ChordError) else _chord_error(f"Callback error: {error!r}", error)
            self.chord_error_from_stack(body, failure)

    def _header_results(self, encoded: list[bytes], header: bytes | None, size: int) -> list[Any]:
        outcomes = [self.decode(outcome) for outcome in encoded]
        if len(outcomes) < size:
            raise ChordError(
                f"{size - len(outcomes)} of {size} results expired while no task of the header returned. "
                "Raise result_expires or result_chord_expires."
            )
        if self._options.is_chord_ordered:
            outcomes.sort(key=lambda outcome: math.inf if outcome[0] is None else outcome[0])
        for _, task_id, state, value in outcomes:
            if state in states.PROPAGATE_STATES:
                cause = self.exception_to_python(value)
                raise _chord_error(f"Dependency {task_id} raised {cause!r}", cause)
        if header is None:
            return [value for _, _, _, value in outcomes]
        values = {task_id: value for _, task_id, _, value in outcomes}
        return [self._nested_result(each, values) for each in result_from_tuple(self.decode(header), self.app).results]

    def _nested_result(self, result: Any, values: dict[str, Any]) -> Any:
        """Prefer the chord's own copy of a result, because that of an early task may have expired."""
        if isinstance(result, GroupResult):
            return [self._nested_result(each, values) for each in result.results]
        if result.id in values:
            return values[result.id]
        with allow_join_result():
            return result.get(timeout=self.app.conf.result_chord_join_timeout)


def _chord_error(message: str, cause: BaseException) -> Exception:
    error: Exception = ChordError(message)
    error.__cause__ = cause
    return error
