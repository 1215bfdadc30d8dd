"""Renews the leases of a worker's jobs from a second process. A thread cannot do that while a task holds the GIL, or
keeps gevent from switching.

`LeaseRenewer` starts this module as a program, and sends it lines of JSON: its `_Settings`, and then `_News`. The
program renews only while the worker exists and is not stopped by a signal or a debugger. So the jobs of a killed or
frozen worker return after their lease. It imports neither Celery nor the worker's code.

Invariant: a renewal requires the version of the job's key, so a late one can never revive a job that has ended.
"""

import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

import msgspec
import psutil

from shardkv import QueueJob
from shardkv.base.log_events import event
from shardkv.client.blocking.client import Client
from shardkv.errors import ShardKVError
from shardkv.queues.blocking.job import RENEW_AFTER
from shardkv.queues.blocking.store import QueueStore
from shardkv.queues.format import QueueKeys
from shardkv.queues.job_changes import JobChange

log = logging.getLogger("shardkv.contrib.lease_renewer")

CHECK_INTERVAL_S = 1.0
"""The program notices the end of its worker within this time, also if a fork of the worker keeps the pipe open."""
RETRY_S = 0.1
START_AGAIN_S = 10.0
"""After the program has failed to start."""
START_WAIT_S = 30.0
SEND_WAIT_S = 5.0
"""How long a take waits for a program that does not start or read. Then the worker goes on without it."""
_FROZEN = (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)


class _Settings(msgspec.Struct):
    worker_pid: int
    url: str
    client_options: dict[str, Any]
    lease_s: float


class _HeldJob(msgspec.Struct, array_like=True, gc=False):
    queue: str
    key: str
    version: int


class _News(msgspec.Struct, array_like=True):
    held: list[_HeldJob]
    ended: list[str]


class LeaseRenewer:
    """The worker's side. It starts the program again if that has died.

    Only one thread uses the program's pipes, and it holds no lock meanwhile. So a frozen program stops no other thread.
    """

    def __init__(self, url: str, client_options: dict[str, Any], lease_s: float) -> None:
        self._settings = _Settings(os.getpid(), url, client_options, lease_s)
        self._held: dict[str, _HeldJob] = {}
        self._changed = threading.Condition()
        self._process: subprocess.Popen[bytes] | None = None
        self._start_at = 0.0
        self._unsent: set[str] = set()
        """The keys that were added to `_held` or removed from it since the last news."""
        self._requested = 0
        """Counts the changes that a caller waits for."""
        self._sent = 0
        """The value of `_requested` as of the last news that the program has got."""
        self._is_stalled = False

    def ensure_running(self) -> None:
        """Start the program unless it runs, and wait until it is ready. Call this before each take."""
        with self._changed:
            if (self._process is not None and self._process.poll() is None) or time.monotonic() < self._start_at:
                return
            self._stop()
            self._start_at = time.monotonic() + (START_AGAIN_S if _has_interpreter() else float("inf"))
            try:
                self._process = _start_program()
            except OSError as error:
                _warn("lease_renewer_not_started", error=error)
                return
            self._unsent = set(self._held)
            self._is_stalled = False
            threading.Thread(target=self._feed, args=[self._process], name="shardkv-renewer-feed", daemon=True).start()
            self._wait_until_sent(START_WAIT_S)

    def hold(self, jobs: Iterable[QueueJob[Any]]) -> None:
        """Have these leases renewed. It waits for the news to be sent, since a task may then stop all threads."""
        held = [_HeldJob(job.queue, job._stored.key.decode(), job._stored.version) for job in jobs]
        with self._changed:
            self._held.update((job.key, job) for job in held)
            self._unsent.update(job.key for job in held)
            self._wait_until_sent(SEND_WAIT_S)

    def drop(self, jobs: Iterable[QueueJob[Any]]) -> None:
        keys = [job._stored.key.decode() for job in jobs]
        with self._changed:
            # The program need not hear of a job that has ended before it was sent.
            self._unsent ^= {key for key in keys if self._held.pop(key, None)}
            if self._unsent:
                self._changed.notify_all()

    def close(self) -> None:
        with self._changed:
            self._start_at = float("inf")
            self._stop()

    def _wait_until_sent(self, timeout_s: float) -> None:
        """Requires the lock, and releases it meanwhile. After a timeout, nobody waits until the program reads again."""
        self._requested += 1
        requested = self._requested
        self._changed.notify_all()
        if self._is_stalled:
            return
        if not self._changed.wait_for(lambda: self._process is None or self._sent >= requested, timeout_s):
            # It is not killed: it may only be slow, and still renew the leases that it knows.
            self._is_stalled = True
            _warn("lease_renewer_stalled", waited_s=timeout_s)

    def _feed(self, process: subprocess.Popen[bytes]) -> None:
        """Talk to one run of the program, until it ends."""
        assert process.stdin is not None and process.stdout is not None
        is_ready = False
        with suppress(OSError), process.stdin as lines, process.stdout as output:  # a successor gets all jobs
            _send(lines, self._settings)  # not as an argument, where other users could read the password
            is_ready = bool(output.read(1))
            if is_ready:
                self._send_news(process, lines)
        with self._changed:
            if self._process is process:
                self._stop()
                if not is_ready:
                    self._start_at = time.monotonic() + START_AGAIN_S
                    _warn("lease_renewer_not_started", error="it has exited")
        process.wait()

    def _send_news(self, process: subprocess.Popen[bytes], lines: IO[bytes]) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(
                    lambda: self._process is not process or self._unsent or self._sent < self._requested
                )
                if self._process is not process:
                    return
                self._start_at = 0.0  # it has started, so a successor need not wait
                requested = self._requested
                held = [self._held[key] for key in self._unsent if key in self._held]
                ended = [key for key in self._unsent if key not in self._held]
                self._unsent.clear()
            _send(lines, _News(held, ended))
            with self._changed:
                if self._process is process:
                    self._sent = requested
                    self._is_stalled = False
                    self._changed.notify_all()

    def _stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process = None
            self._changed.notify_all()


def _start_program() -> subprocess.Popen[bytes]:
    if not _has_interpreter():
        raise OSError("this program has no Python interpreter to start")
    # The worker may have found shardkv through a change of `sys.path`.
    paths = [os.environ.get("PYTHONPATH"), str(Path(__file__).parents[2])]
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "shardkv.contrib.lease_renewer"],
        env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, paths))},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )


def _send(lines: IO[bytes], message: _Settings | _News) -> None:
    lines.write(msgspec.json.encode(message) + b"\n")
    lines.flush()


def _warn(name: str, **fields: object) -> None:
    hint = "Until it runs, a task that holds the GIL for longer than its lease may run twice."
    log.warning(event(name, **fields, hint=hint))


def _has_interpreter() -> bool:
    """In a program that a tool such as PyInstaller has bundled, `sys.executable` would start another worker."""
    return bool(sys.executable) and not getattr(sys, "frozen", False)


def main() -> None:
    for number in (signal.SIGINT, signal.SIGTERM, getattr(signal, "SIGHUP", signal.SIGTERM)):
        signal.signal(number, signal.SIG_IGN)  # they reach the whole group, and a warm shutdown needs the leases
    settings = msgspec.json.decode(sys.stdin.buffer.readline(), type=_Settings)
    worker = psutil.Process(settings.worker_pid)
    db = Client(settings.url, **settings.client_options)
    held: dict[str, _HeldJob] = {}
    threading.Thread(target=_follow, args=[sys.stdin.buffer, held], daemon=True).start()
    os.write(sys.stdout.fileno(), b"!")
    renew_at = 0.0
    with suppress(psutil.NoSuchProcess):
        while worker.is_running() and (status := worker.status()) != psutil.STATUS_ZOMBIE:
            now = time.monotonic()
            if now >= renew_at:
                is_renewed = status not in _FROZEN and _renew(db, held, settings.lease_s)
                renew_at = now + settings.lease_s * RENEW_AFTER if is_renewed else time.monotonic() + RETRY_S
            time.sleep(max(min(renew_at - time.monotonic(), CHECK_INTERVAL_S), 0))
    os._exit(0)  # an ordinary exit would wait for the thread that reads


def _follow(lines: IO[bytes], held: dict[str, _HeldJob]) -> None:
    decode = msgspec.json.Decoder(_News).decode
    try:
        for line in lines:
            news = decode(line)
            held.update({job.key: job for job in news.held})
            for key in news.ended:
                held.pop(key, None)
    finally:
        os._exit(0)


def _renew(db: Client[bytes], held: dict[str, _HeldJob], lease_s: float) -> bool:
    """Renew all leases, and forget the jobs that have ended. Returns false if it should be repeated."""
    by_queue: dict[str, list[_HeldJob]] = {}
    for job in held.copy().values():
        by_queue.setdefault(job.queue, []).append(job)
    is_renewed = True
    for name, jobs in by_queue.items():
        keys = QueueKeys(name)
        versions = {job.key.encode(): job.version for job in jobs}
        changes = [
            JobChange({key: version}, leases=[(keys.lease_key(key), lease_s)]) for key, version in versions.items()
        ]
        try:
            for key in QueueStore(db._raw, keys).apply_each(changes):
                held.pop(key.decode(), None)
        except ShardKVError:
            is_renewed = False  # the worker's own renewals report the reason
    return is_renewed


if __name__ == "__main__":
    main()
