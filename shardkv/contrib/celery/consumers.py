"""The threads behind a channel that consumes: they take messages, and settle them.

A worker's main loop never waits for the cluster here. The threads retry through an outage, so the worker keeps its
connection, and with it the leases of its tasks. Only the thread that drains the connection runs callbacks.

Invariant: every job that was taken is in the inbox, among a channel's unacknowledged messages, or with the settler.
"""

from __future__ import annotations

import logging
import socket
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from shardkv import Queue, QueueJob
from shardkv.client.blocking.client import Client
from shardkv.client.blocking.watch import Watch
from shardkv.contrib.celery.routes import MessageBox
from shardkv.errors import ClientClosed, CursorExpired, LeaseLost, OutcomeUnknown, ShardKVError, TryAgain
from shardkv.server.logs import event

log = logging.getLogger(__name__)

OUTAGES = (TryAgain, OutcomeUnknown)
RETRY_PAUSE_S = 0.5
TAKE_MAX = 100
"""Jobs in one write, however large the prefetch count is."""
TAKE_WAIT_S = 1.0
"""A new job ends the wait at once. Closing a channel that consumes takes up to this long."""
WATCH_KEEP_S = 10
"""The minimum. A reader that falls behind starts again from the stored messages."""


@dataclass(eq=False)
class Delivery:
    """A message on its way to a consumer."""

    queue: str
    job: QueueJob[bytes] | None = None
    mail: bytes = b""
    """The payload, if it comes from a mailbox and so has no job."""
    is_prefetched: bool = True
    """Whether it counts toward the prefetch count. One from `basic_get` does not."""


class Inbox:
    """The calls that the threads want the connection's thread to make. Its socket is readable if there may be any."""

    def __init__(self) -> None:
        self._calls: deque[Callable[[], bool]] = deque()
        self._reader, self._writer = socket.socketpair()
        self._writer.settimeout(0)

    def fileno(self) -> int:
        return self._reader.fileno()

    def post(self, *calls: Callable[[], bool]) -> None:
        """Add calls. Each returns whether it has delivered a message."""
        self._calls.extend(calls)
        with suppress(OSError):  # a full socket wakes the reader too, and a closed one has none
            self._writer.send(b"!")

    def post_error(self, error: BaseException) -> None:
        def reraise() -> bool:
            raise error

        self.post(reraise)

    def deliver_one(self, timeout: float | None) -> bool:
        """Deliver one message. Returns False if none arrives within `timeout` seconds."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while True:
            while self._calls:
                if self._calls.popleft()():
                    return True
            left_s = None if deadline is None else max(deadline - time.monotonic(), 0)
            self._reader.settimeout(left_s)
            try:
                self._reader.recv(4096)
            except (TimeoutError, BlockingIOError):
                return False

    def deliver_all(self) -> None:
        """Deliver the messages that have arrived. Later ones make the socket readable again."""
        self._reader.settimeout(0)
        with suppress(BlockingIOError):
            self._reader.recv(4096)
        for _ in range(len(self._calls)):
            self._calls.popleft()()

    def close(self) -> None:
        self._reader.close()
        self._writer.close()


def _pause_after(error: ShardKVError, action: str) -> None:
    log.warning(event("broker_unavailable", action=action, error=error))
    time.sleep(RETRY_PAUSE_S)


class JobTaker:
    """Takes jobs from the task queues of one channel, while its prefetch count allows.

    `on_taken` runs in the taker's thread, and must pass the jobs on. Report them with `on_delivered` and `on_settled`.
    """

    def __init__(self, inbox: Inbox, lease_s: float, on_taken: Callable[[list[QueueJob[bytes]]], None]) -> None:
        self._inbox = inbox
        self._lease_s = lease_s
        self._on_taken = on_taken
        self._changed = threading.Condition()
        self._prefetch_count = 0
        self._undelivered = 0
        self._unsettled = 0
        self._queues: deque[Queue[bytes]] = deque()
        """A thread works for as long as this is the object that it was started with."""
        self._threads: list[threading.Thread] = []

    def set_queues(self, queues: list[Queue[bytes]]) -> None:
        """Take from these queues from now on. A take that waits cannot be interrupted, so a new thread does that."""
        with self._changed:
            self._queues = deque(queues)
            self._changed.notify_all()
            self._threads = [thread for thread in self._threads if thread.is_alive()]
            if queues:
                thread = threading.Thread(
                    target=self._run, args=[self._queues], name="shardkv-celery-take", daemon=True
                )
                thread.start()
                self._threads.append(thread)

    def set_prefetch_count(self, count: int) -> None:
        with self._changed:
            self._prefetch_count = count
            self._changed.notify_all()

    def on_delivered(self) -> None:
        with self._changed:
            self._undelivered -= 1
            if not self._prefetch_count:
                self._changed.notify_all()

    def on_settled(self) -> None:
        with self._changed:
            self._unsettled -= 1
            self._changed.notify_all()

    def join(self, timeout_s: float) -> None:
        """After `set_queues([])`, wait until the last jobs were passed on or released."""
        deadline = time.monotonic() + timeout_s
        for thread in self._threads:
            thread.join(max(deadline - time.monotonic(), 0))

    def _room(self) -> int:
        if self._prefetch_count:
            return min(self._prefetch_count - self._unsettled, TAKE_MAX)
        return 1 - self._undelivered  # without a limit, one consumer would take the whole queue

    def _run(self, queues: deque[Queue[bytes]]) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: queues is not self._queues or self._room() > 0)
                if queues is not self._queues:
                    return
                count = self._room()
            queues.rotate(-1)  # so that a full queue does not starve the others
            try:
                self._take(queues, count)
            except OUTAGES as error:
                _pause_after(error, "take")
            except Exception as error:  # noqa: BLE001
                self._inbox.post_error(error)
                return

    def _take(self, queues: deque[Queue[bytes]], count: int) -> None:
        jobs = Queue.take_any(queues, count, wait=TAKE_WAIT_S, lease=self._lease_s)
        with self._changed:
            is_current = queues is self._queues
            if is_current:
                self._undelivered += len(jobs)
                self._unsettled += len(jobs)
        if not is_current:
            for job in jobs:
                _settle(job.release)
        elif jobs:
            for job in jobs:
                job.keep()
            self._on_taken(jobs)


class JobSettler:
    """Finishes, releases and fails jobs in the background. Acknowledgements that arrive together share a write."""

    def __init__(self, queue_named: Callable[[str], Queue[bytes]]) -> None:
        self._queue_named = queue_named
        self._changed = threading.Condition()
        self._finished: defaultdict[str, list[QueueJob[bytes]]] = defaultdict(list)
        self._steps: list[Callable[[], object]] = []
        self._is_busy = False
        self._is_closed = False
        self._thread: threading.Thread | None = None

    def finish(self, job: QueueJob[bytes]) -> None:
        with self._changed:
            self._finished[job.queue].append(job)
            self._wake()

    def run(self, step: Callable[[], object]) -> None:
        """Call `step` until no outage interrupts it."""
        with self._changed:
            self._steps.append(step)
            self._wake()

    def flush(self, timeout_s: float) -> None:
        """Wait until all is settled, or the timeout has passed."""
        with self._changed:
            self._changed.wait_for(lambda: not self._is_busy, timeout_s)

    def close(self) -> None:
        """Let the thread end once all is settled."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def _wake(self) -> None:
        if not self._is_busy:
            self._is_busy = True
            self._changed.notify_all()
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="shardkv-celery-settle", daemon=True)
            self._thread.start()

    def _run(self) -> None:
        while True:
            with self._changed:
                if not (self._finished or self._steps):
                    self._is_busy = False
                    self._changed.notify_all()
                    self._changed.wait_for(lambda: self._is_busy or self._is_closed)
                    if not self._is_busy:
                        self._thread = None
                        return
                steps = list(self._steps)
                steps += [partial(self._queue_named(name).finish_many, jobs) for name, jobs in self._finished.items()]
                self._finished.clear()
                self._steps.clear()
            while steps:
                _settle(steps.pop(0))


def _settle(step: Callable[[], object]) -> None:
    while True:
        try:
            step()
            return
        except OUTAGES as error:
            _pause_after(error, "acknowledge")
        except LeaseLost as error:
            log.warning(event("task_may_run_again", error=error))
            return
        except ShardKVError as error:
            log.error(event("task_not_acknowledged", error=error))
            return


class MailboxReader:
    """Passes the messages of a mailbox to `on_message`, and calls `renew` often enough to keep its bindings."""

    def __init__(
        self,
        db: Client[bytes],
        box: MessageBox,
        inbox: Inbox,
        on_message: Callable[[bytes], None],
        renew: Callable[[], None],
    ) -> None:
        self._db = db
        self._box = box
        self._inbox = inbox
        self._on_message = on_message
        self._renew = renew
        self._is_stopped = False
        self._watch: Watch[bytes, bytes] | None = None
        self._thread = threading.Thread(target=self._run, name="shardkv-celery-mail", daemon=True)
        self._thread.start()

    def stop(self, timeout_s: float) -> None:
        """End the thread, and wait for it."""
        self._is_stopped = True
        if (watch := self._watch) is not None:
            watch.close()
        self._thread.join(timeout_s)

    def _run(self) -> None:
        while not self._is_stopped:
            try:
                self._read()
            except (CursorExpired, ClientClosed):
                continue  # the next watch starts with the stored messages
            except OUTAGES as error:
                _pause_after(error, "listen")
            except Exception as error:  # noqa: BLE001
                self._inbox.post_error(error)
                return

    def _read(self) -> None:
        renewal_interval_s = self._box.terms.binding_ttl / 3
        renew_at = 0.0
        with self._db.watch(prefix=self._box.prefix, initial=True, keys_only=True, keep=WATCH_KEEP_S) as watch:
            self._watch = watch
            while not self._is_stopped:
                if time.monotonic() >= renew_at:
                    self._renew()
                    renew_at = time.monotonic() + renewal_interval_s
                for change in watch.poll(max(renew_at - time.monotonic(), 0)):
                    if change.kind == "put" and (payload := self._db.pop(change.key)) is not None:
                        self._on_message(payload)
