"""`Requests`: calls to obstore that outlast an outage, and errors that name their cause.

The retries are made here, because those of obstore cannot be interrupted, report nothing, and repeat hopeless requests.
"""

import os
import re
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, cast

from obstore.exceptions import AlreadyExistsError, PreconditionError
from obstore.store import S3Store

from shardkv.backup.location.format import MissingObject
from shardkv.backup.location.objects import Outage
from shardkv.backup.location.s3_address import S3Address
from shardkv.backup.location.s3_settings import HINT, SET_KEYS, S3Settings, hint_for
from shardkv.backup.results import OnProgress, Progress
from shardkv.base.backoff import backoff_s
from shardkv.errors import DiskFull, InvalidArgument, StorageError

OUTAGE_S = 90.0
"""How long a request is retried after its first failure."""
PAUSE_MIN_S, PAUSE_MAX_S = 0.1, 5.0
SILENCE_S = 30.0
"""A download fails if nothing arrives for this long. obstore would count the time of an upload as silence."""
NEVER = timedelta(days=30)
REASON_CHARS_MAX = 300

NETWORK_HINT = "Check the network, the server and AWS_ENDPOINT_URL. A new run reuses the files that have arrived."


class Conflict(StorageError):
    """A conditional put was refused."""


class Unimplemented(StorageError):
    """The server lacks a feature of S3."""


class Transient(Outage):
    """The server is unreachable or overloaded."""


class Requests:
    """Thread-safe. Only the thread that created it reports progress."""

    def __init__(self, address: S3Address, settings: S3Settings, on_progress: OnProgress) -> None:
        self.location = str(address)
        self._address = address
        self._on_progress = on_progress
        self._thread = threading.get_ident()
        self._settings = settings
        self._timeouts = {"timeout": NEVER, "read_timeout": timedelta(seconds=SILENCE_S)}
        self.store = self.open_store(self._timeouts)
        self._deleting_store = self.store

    def open_store(self, timeouts: dict[str, timedelta], *, retries: bool = False, **config: bool) -> S3Store:
        """The user's variables override `timeouts`. Raises InvalidArgument."""
        options = timeouts | self._settings.client_options
        try:
            return S3Store(
                self._address.bucket,
                prefix=self._address.prefix or None,
                credential_provider=self._settings.credential_provider,
                config=cast(Any, self._settings.config | config),
                client_options=cast(Any, options),
                retry_config={
                    "max_retries": 1000 if retries else 0,
                    "retry_timeout": timedelta(seconds=OUTAGE_S),
                    "backoff": {"max_backoff": timedelta(seconds=PAUSE_MAX_S)},
                },
            )
        except BaseException as error:
            if not _is_from_obstore(error):
                raise
            reason = _first_line(str(error))
            starts = "AWS_", *self._settings.own_variables
            names = [name for name, value in os.environ.items() if name.startswith(starts) and f'"{value}"' in reason]
            names += ["AWS_CA_BUNDLE"] * ("certificate" in str(error).lower())
            hint = f"Check {' and '.join(names) or 'the address and the AWS_ variables'}."
            raise InvalidArgument(f"Cannot open {self.location}: {reason}.", hint=hint) from None

    @property
    def is_reporting(self) -> bool:
        """Whether this thread's reports reach the caller."""
        return threading.get_ident() == self._thread

    def report(self, progress: Progress) -> None:
        if self.is_reporting:
            self._on_progress(progress)

    def once[T](self, action: str, name: str, call: Callable[[], T]) -> T:
        """Raises MissingObject, Conflict, Transient, Outage, or another StorageError."""
        try:
            return call()
        except BaseException as error:
            if not _is_from_obstore(error):
                raise
            explained = self._explained(error, action, f"{self.location}/{name}")
            if self._settings.own_variables and "AWS_" in explained.hint:
                explained.hint += f" For this location, put {self._address.variable_prefix} before such a name."
            elif "NoSuchBucket" in str(error):
                explained.hint += f" If it is on another server, set {self._address.variable_prefix}AWS_ENDPOINT_URL."
            raise explained from error

    def retrying[T](self, action: str, name: str, call: Callable[[], T], *, patience_s: float | None = None) -> T:
        failures = 0
        end = 0.0
        while True:
            try:
                return self.once(action, name, call)
            except Transient as error:
                end = end or time.monotonic() + (OUTAGE_S if patience_s is None else patience_s)
                if time.monotonic() >= end:
                    raise
                self.report(Progress("copying", problem=error.message))
            time.sleep(backoff_s(failures, initial_s=PAUSE_MIN_S, max_s=PAUSE_MAX_S))
            failures += 1

    def delete(self, names: list[str], *, patience_s: float | None = None) -> None:
        """Delete objects, one by one if the server lacks DeleteObjects. Such servers refuse it in various ways."""
        try:
            self.retrying("delete", names[0], partial(self._deleting_store.delete, names), patience_s=patience_s)
        except StorageError as error:
            if isinstance(error, Outage) or self._deleting_store is not self.store:
                raise
            store = self.open_store(self._timeouts, disable_bulk_delete=True)
            self.retrying("delete", names[0], partial(store.delete, names), patience_s=patience_s)
            self._deleting_store = store

    def _explained(self, error: BaseException, action: str, where: str) -> StorageError:
        text = str(error)
        status = int(found[1]) if (found := re.search(r"status code: (\d{3})", text)) else 0
        reason = _reason(text, status)
        message = f"Cannot {action} {where}: {reason}."
        if "latest/api/token" in text or "latest/meta-data" in text:
            message = (
                f"Cannot {action} {where}: there are no keys, and the instance metadata service gave none: {reason}."
            )
            return (Transient if status >= 500 else Outage)(
                message, hint=f"{SET_KEYS} Backups take no keys from ~/.aws."
            )
        if isinstance(error, FileNotFoundError) and "NoSuchBucket" not in text and action in ("read", "replace"):
            return MissingObject(f"{where} is missing.")
        if re.search("<Code>(ConditionalRequestConflict|OperationAborted)<", text):  # it met another request
            return Transient(message, hint="Run the command again.")
        if isinstance(error, AlreadyExistsError | PreconditionError):
            return Conflict(message)
        if "InvalidCertificate" in text:
            return Outage(message, hint="For a private CA, set AWS_CA_BUNDLE to the file with its certificate.")
        if "InvalidContentType" in text:
            return Outage(message, hint="If the server has no TLS, start AWS_ENDPOINT_URL with http://.")
        is_cut = not status and "HTTP error" in text and "builder error" not in text
        if (
            is_cut
            or status in (408, 429)
            or (status >= 500 and status not in (501, 507))
            or "<Code>RequestTimeout<" in text
        ):
            return Transient(message, hint=NETWORK_HINT)
        if status == 501 or "<Code>NotImplemented<" in text:
            return Unimplemented(message, hint="The server lacks a feature of S3 that backups need.")
        if status == 507 or re.search(r"<Code>\w*(QuotaExceeded|StorageFull)<|quota is reached", text):
            hint = "Free some space on the server, for example with `shardkv backup prune LOCATION --keep N`."
            return DiskFull(message, hint=hint)
        other = HINT if status in (0, 400, 401, 403, 404) else "The server refused the request. See its log."
        return StorageError(message, hint=hint_for(text, other))


def _is_from_obstore(error: BaseException) -> bool:
    """A panic of its Rust code is not an `Exception`."""
    return isinstance(error, Exception) or type(error).__name__ == "PanicException"


def _first_line(text: str) -> str:
    return text.partition("\n")[0].removeprefix("Generic S3 error: ")[:REASON_CHARS_MAX].rstrip(". :")


def _reason(text: str, status: int) -> str:
    """Find the cause in an error of obstore, which has it only in the dump of its Rust value."""
    if found := re.search("<Message>(.*?)</Message>", text):
        return _first_line(found[1]) + f" (status {status})" * bool(status)
    if status:
        return f"the server answered with status {status}"
    if found := re.search(r"InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w+)", text):
        return f"the server's certificate is not trusted ({found[1]})"
    if "InvalidContentType" in text:
        return "the server does not answer with TLS"
    if "dns error" in text:
        return "the server's name cannot be resolved"
    if "TimedOut" in text:
        return "the server did not answer in time"
    if "IncompleteMessage" in text or "IncompleteBody" in text:
        return "the server closed the connection"
    found = re.search(r'Os \{.*?message: "(.*?)"', text, re.DOTALL)
    return _first_line(found[1] if found else text)
