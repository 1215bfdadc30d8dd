"""The threads behind a channel that consumes: they take messages, and settle them.

A worker's main loop never waits for the cluster here. The threads retry through an outage, so the worker keeps its
connection, and with it the leases of its tasks. Only the thread that drains the connection runs callbacks.

Invariant: every job that was taken is in the inbox, among a channel's unacknowledged messages, or with the settler.
"""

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
from shardkv.base.log_events import event
from shardkv.base.outages import OutagePolicy
from shardkv.client.blocking.client import Client
from shardkv.client.blocking.watch import Watch
from shardkv.contrib.celery.envelopes import PartsReference, is_marked, reference_in
from shardkv.contrib.celery.listeners import TopicListener, whole_mail
from shardkv.contrib.celery.options import BrokerOptions
from shardkv.contrib.celery.outages import OUTAGES, pause_after, retried, storage_as_outage
from shardkv.contrib.celery.parts import MessageParts
from shardkv.contrib.celery.queue_order import QueueOrder
from shardkv.contrib.celery.routes import MessageBox
from shardkv.contrib.lease_renewer import LeaseRenewer
from shardkv.errors import ClientClosed, CursorExpired, InvalidArgument, LeaseLost, ShardKVError
from shardkv.queues.arguments import to_wanted
from shardkv.queues.blocking.sources import take_first

log = logging.getLogger(__name__)

SWEEP_INTERVAL_S = 60.0
"""Between two searches for the parts of large messages that have no job."""
SETTLE_INTERVAL_S = 0.02
"""The least time between two writes of acknowledgements, so that those of a stream of short tasks share one."""
RENEWER_CHECK_S = 1.0
PUSH_BACK_S = 0.001
"""Any delay puts a released job behind those that are ready."""
TAKE_MAX = 100
"""Jobs in one write, however large the prefetch count is."""
TAKE_WAIT_S = 1.0
"""A new job ends the wait at once. Closing a channel that consumes takes up to this long."""
WATCH_KEEP_S = 10
"""The minimum. A reader that falls behind starts again from the stored messages."""

SettleStep = tuple[Callable[[], object], list[QueueJob[bytes]]]
"""A call, and the jobs that it ends."""


@dataclass(eq=False)
class Delivery:
    """A message on its way to a consumer."""

    queue: str
    job: QueueJob[bytes] | None = None
    payload: bytes | None = None
    """None: the job's payload cannot be read."""
    parts: PartsReference | None = None
    """Where the parts are, if the job has a large message."""
    listener: TopicListener | None = None
    """The listener that received the message, if it came from a topic."""
    has_receipt: bool = False
    """Whether the process that runs the task finishes the job too."""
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
            except TimeoutError, BlockingIOError:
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


def to_deliveries(db: Client[bytes], order: QueueOrder, jobs: list[QueueJob[bytes]]) -> list[Delivery]:
    """Read the messages of one take, and release the jobs that are of another site."""
    stored_name = jobs[0].queue
    deliveries = [Delivery(order.name_of(stored_name), job, _payload_of(job)) for job in jobs]
    if order.is_inherited(stored_name):
        foreign = [job for job in jobs if is_marked(_payload_of(job))]
        deliveries = [delivery for delivery in deliveries if not is_marked(delivery.payload)]
        if foreign:
            stale = order.on_foreign(stored_name, {job.id for job in foreign}, time.monotonic())
            for job in foreign:  # one that no worker wants must not hide the inherited tasks behind it
                settle(partial(job.release, delay=PUSH_BACK_S if job.id in stale else 0))
        if deliveries:
            order.on_inherited()
    for delivery in deliveries:
        delivery.parts = reference_in(delivery.payload)
        if delivery.parts is not None:
            delivery.payload = retried(partial(MessageParts(db, stored_name).read, delivery.parts), "take")
    return deliveries


def _payload_of(job: QueueJob[bytes]) -> bytes | None:
    try:
        return job.payload
    except InvalidArgument:
        return None


class JobTaker:
    """Takes jobs from the task queues of one channel, while its prefetch count allows.

    `on_taken` runs in the taker's thread, and must pass the jobs on. Report them with `on_delivered` and `on_settled`.
    """

    def __init__(
        self,
        db: Client[bytes],
        options: BrokerOptions,
        stored_queue: Callable[[str], Queue[bytes]],
        inbox: Inbox,
        renewer: LeaseRenewer | None,
        on_taken: Callable[[list[Delivery]], None],
    ) -> None:
        self._db = db
        self._options = options
        self._stored_queue = stored_queue
        self._inbox = inbox
        self._renewer = renewer
        self._on_taken = on_taken
        self._sweep_at = 0.0
        self._changed = threading.Condition()
        self._prefetch_count = 0
        self._undelivered = 0
        self._unsettled = 0
        self._order: QueueOrder | None = None
        """A thread works for as long as this is the object that it was started with."""
        self._threads: list[threading.Thread] = []

    def set_queues(self, names: list[str]) -> None:
        """Take from these queues from now on. A take that waits cannot be interrupted, so a new thread does that."""
        with self._changed:
            self._order = order_of(names, self._options)
            self._changed.notify_all()
            self._threads = [thread for thread in self._threads if thread.is_alive()]
            if names:
                thread = threading.Thread(target=self._run, args=[self._order], name="shardkv-celery-take", daemon=True)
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

    def _run(self, order: QueueOrder) -> None:
        policy = OutagePolicy()
        while True:
            if self._renewer is not None:
                self._renewer.ensure_running()
            with self._changed:
                self._changed.wait_for(lambda: order is not self._order or self._room() > 0, RENEWER_CHECK_S)
                if order is not self._order:
                    return
                count = self._room()
            if count <= 0:
                continue
            try:
                with storage_as_outage():
                    self._take(order, count)
                self._sweep_if_due(order)
            except OUTAGES as error:
                pause_after(policy, error, "take")
            except Exception as error:  # noqa: BLE001
                self._inbox.post_error(error)
                return

    def _take(self, order: QueueOrder, count: int) -> None:
        queues = list(map(self._stored_queue, order.next_order(time.monotonic())))
        wanted = to_wanted(count, wait=TAKE_WAIT_S, lease=self._options.lease_s)
        # With a strict order, a queue must not be skipped because the news of its task is late.
        jobs = take_first(queues, wanted, trusts_watch=self._options.order_strategy == "round_robin")
        if not jobs:
            return
        if order is not self._order:
            for job in jobs:
                settle(job.release)
            return
        deliveries = self._keep(order, jobs)
        with self._changed:
            self._undelivered += len(deliveries)
            self._unsettled += len(deliveries)
        self._on_taken(deliveries)

    def _keep(self, order: QueueOrder, jobs: list[QueueJob[bytes]]) -> list[Delivery]:
        """Have the leases renewed, and return the deliveries of the jobs that this worker should run."""
        if self._renewer is not None:
            self._renewer.hold(jobs)
        deliveries = []
        try:
            for job in jobs:
                with suppress(LeaseLost):
                    # If a task has stalled this thread during the take, another worker may have the job by now.
                    if time.monotonic() >= job._renew_at:
                        retried(job.extend, "take")
                    job.keep()
            if held := [job for job in jobs if job._state == "held"]:
                deliveries = to_deliveries(self._db, order, held)
        finally:
            if self._renewer is not None:
                self._renewer.drop(set(jobs).difference(delivery.job for delivery in deliveries))
        return deliveries

    def _sweep_if_due(self, order: QueueOrder) -> None:
        if time.monotonic() >= self._sweep_at:
            self._sweep_at = time.monotonic() + SWEEP_INTERVAL_S
            # In a thread, because the shard of one queue may be unavailable while the others have tasks.
            threading.Thread(target=self._sweep, args=[order], name="shardkv-celery-sweep", daemon=True).start()

    def _sweep(self, order: QueueOrder) -> None:
        for name in order.stored_names:
            try:
                MessageParts(self._db, name).sweep()
            except ShardKVError as error:
                log.info(event("parts_not_swept", queue=name, error=error))


def order_of(names: list[str], options: BrokerOptions) -> QueueOrder:
    return QueueOrder(names, prefix=options.prefix, inherits=options.inherits, strategy=options.order_strategy)


class JobSettler:
    """Finishes, releases and fails jobs in the background. Acknowledgements that arrive together share a write."""

    def __init__(self, stored_queue: Callable[[str], Queue[bytes]]) -> None:
        self._stored_queue = stored_queue
        self.renewer: LeaseRenewer | None = None
        self._changed = threading.Condition()
        self._finished: defaultdict[tuple[str, bool], list[QueueJob[bytes]]] = defaultdict(list)
        """By their queue, and whether they have a receipt."""
        self._steps: list[SettleStep] = []
        self._is_busy = False
        self._is_closed = False
        self._thread: threading.Thread | None = None

    def finish(self, job: QueueJob[bytes], *, has_receipt: bool) -> None:
        with self._changed:
            self._finished[job.queue, has_receipt].append(job)
            self._wake()

    def run(self, step: Callable[[], object], job: QueueJob[bytes] | None = None) -> None:
        """Call `step` until no outage interrupts it, after the earlier calls of `finish`. It ends `job`, if any."""
        with self._changed:
            self._steps.append((step, [] if job is None else [job]))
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
        next_write_at = 0.0
        while True:
            with self._changed:
                if not (self._finished or self._steps):
                    self._is_busy = False
                    self._changed.notify_all()
                    self._changed.wait_for(lambda: self._is_busy or self._is_closed)
                    if not self._is_busy:
                        self._thread = None
                        return
            time.sleep(max(next_write_at - time.monotonic(), 0))
            next_write_at = time.monotonic() + SETTLE_INTERVAL_S
            with self._changed:
                pending: list[SettleStep] = [
                    (partial(self._finish_many, *key, jobs), jobs) for key, jobs in self._finished.items()
                ]
                pending += self._steps
                self._finished.clear()
                self._steps.clear()
            while pending:  # no variable keeps a job, whose payload may be large, while the thread is idle
                self._apply(*pending.pop(0))

    def _apply(self, step: Callable[[], object], jobs: list[QueueJob[bytes]]) -> None:
        settle(step)
        if self.renewer is not None:
            self.renewer.drop(jobs)

    def _finish_many(self, stored_name: str, has_receipt: bool, jobs: list[QueueJob[bytes]]) -> None:
        try:
            self._stored_queue(stored_name).finish_many(jobs)
        except LeaseLost:
            if not has_receipt:
                raise


def settle(step: Callable[[], object]) -> None:
    try:
        retried(step, "acknowledge")
    except LeaseLost as error:
        log.warning(event("task_may_run_again", error=error))
    except ShardKVError as error:
        log.error(event("task_not_acknowledged", error=error))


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
        policy = OutagePolicy()
        while not self._is_stopped:
            try:
                with storage_as_outage():
                    self._read()
            except CursorExpired, ClientClosed:
                continue  # the next watch starts with the stored messages
            except OUTAGES as error:
                pause_after(policy, error, "listen")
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
                        self._on_message(whole_mail(self._db, payload))
