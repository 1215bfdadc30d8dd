"""The worker processes of a router. They are started on demand, and each runs one script at a time.

Invariants: a job gets an answer or an error, whatever its worker does. A worker takes the next job only after it has
finished the last one, also if that was abandoned. A job that waits long for rows yields its worker to waiting jobs.
"""

import asyncio
import logging
import signal
import socket
import subprocess
from collections import deque
from typing import cast

import msgspec

from shardkv.base.interpreter import python_environment, python_executable
from shardkv.errors import Overloaded, ShardKVError, UnavailableError
from shardkv.limits import Limits
from shardkv.servers.config import RouterSection
from shardkv.transport.loop import Tasks
from shardkv_router.protocols.redis.scripts.messages import (
    HEADER_BYTES,
    Abort,
    ChainDone,
    Done,
    Need,
    Rows,
    Run,
    RunChain,
    Settings,
    decode_answer,
    framed,
)

log = logging.getLogger(__name__)

WORKER_MODULE = "shardkv_router.protocols.redis.scripts.worker"
INTERPRETER_VARIABLES = ("PYTHON", "LD_", "DYLD_", "HOME")
"""Prefixes of the environment variables that Python may need to start. A worker gets no others."""
START_TIMEOUT_S = 30.0
PATIENCE_S = 0.1
"""How long a job may wait for rows while others wait for its worker. Healthy nodes answer much sooner."""


class ScriptJob:
    """One run of a script. Call `close` in any case."""

    def __init__(self, workers: ScriptWorkers, run: Run | RunChain, patience_s: float) -> None:
        self.run = run
        self.patience_s = patience_s
        self.worker: _ScriptWorker | None = None
        self._workers = workers
        self._answer: asyncio.Future[Need | Done | ChainDone | ShardKVError | None] = workers.loop.create_future()
        self.timer: asyncio.TimerHandle | None = None
        """Limits its wait for a worker."""

    async def answer(self) -> Need | Done | ChainDone | None:
        """Return the next message of the worker; None: the job has yielded it, and must restart.

        Raises ShardKVError.
        """
        answer = await self._answer
        if isinstance(answer, ShardKVError):
            raise answer
        return answer

    def supply(self, rows: Rows) -> None:
        """Answer a `Need`."""
        if self.worker is not None:
            self._answer = self._workers.loop.create_future()
            self.worker.send(rows)

    def deliver(self, answer: Need | Done | ChainDone | ShardKVError | None) -> None:
        if self._answer.done():  # the job lost its worker while it waited for rows
            self._answer = self._workers.loop.create_future()
        self._answer.set_result(answer)

    def close(self) -> None:
        if self.worker is not None:
            self.worker.abandon()
        elif self.timer is not None:
            self._workers.withdraw(self)
        self._answer.cancel()


class ScriptWorkers:
    """The workers, and the jobs that wait for one."""

    def __init__(self, options: RouterSection, limits: Limits) -> None:
        self.options = options
        self.loop = asyncio.get_running_loop()
        self._settings = Settings(limits, options.lua_time_ms, options.lua_memory_bytes)
        self._workers: set[_ScriptWorker] = set()
        self._idle: list[_ScriptWorker] = []
        self._waiting: deque[ScriptJob] = deque()
        self._releases = 0
        self._reclaiming: asyncio.TimerHandle | None = None
        self._tasks = Tasks()

    def start(self, run: Run | RunChain, *, is_urgent: bool = False, restarts: int = 0) -> ScriptJob:
        """Run or queue a job. `is_urgent`: others wait for its keys. `restarts`: how often it has yielded a worker."""
        job = ScriptJob(self, run, PATIENCE_S * 2**restarts)  # doubling, so that a script on slow nodes still ends
        if self._idle:
            self._idle.pop().start(job)
        else:
            job.timer = self.loop.call_later(self.options.command_timeout_ms / 1000, self._check, job, self._releases)
            self._waiting.insert(0 if is_urgent else len(self._waiting), job)
            self._grow()
            self._reclaiming = self._reclaiming or self.loop.call_later(PATIENCE_S / 2, self._reclaim)
        return job

    def withdraw(self, job: ScriptJob) -> None:
        """Take a job out of the queue."""
        assert job.timer is not None
        job.timer.cancel()
        job.timer = None
        self._waiting.remove(job)

    def release(self, worker: _ScriptWorker) -> None:
        self._releases += 1
        if self._waiting:
            self.withdraw(job := self._waiting[0])
            worker.start(job)
        else:
            self._idle.append(worker)

    def remove(self, worker: _ScriptWorker) -> None:
        """Give no more jobs to a worker that is ending."""
        if worker in self._idle:
            self._idle.remove(worker)

    async def close(self) -> None:
        while self._waiting:
            self._refuse(self._waiting[0])
        for worker in self._workers:
            worker.kill()
        await self._tasks.wait()

    def _check(self, job: ScriptJob, releases: int) -> None:
        """Refuse a waiting job only if the queue has not advanced for a whole timeout."""
        if releases == self._releases:
            self._refuse(job)
        else:
            job.timer = self.loop.call_later(self.options.command_timeout_ms / 1000, self._check, job, self._releases)

    def _refuse(self, job: ScriptJob, error: ShardKVError | None = None) -> None:
        self.withdraw(job)
        job.deliver(error or Overloaded("Other scripts occupy all workers.", hint="Retry, or raise lua_workers."))

    def _reclaim(self) -> None:
        """Take workers from jobs that wait too long for rows, as long as other jobs wait for a worker."""
        for worker in [worker for worker in self._workers if worker.is_stalled][: len(self._waiting)]:
            worker.displace()
        self._reclaiming = self.loop.call_later(PATIENCE_S / 2, self._reclaim) if self._waiting else None

    def _grow(self) -> None:
        """Start another worker, if more jobs wait than workers are starting."""
        starting = sum(not worker.is_ready for worker in self._workers)
        if len(self._waiting) > starting and len(self._workers) < self.options.lua_workers:
            self._workers.add(worker := _ScriptWorker(self))
            self._tasks.start(self._keep(worker))

    async def _keep(self, worker: _ScriptWorker) -> None:
        try:
            await worker.live(self._settings)
        except OSError as error:
            log.error("script_worker_not_started reason=%r", str(error))
        self._workers.remove(worker)
        while not worker.is_ready and not self._workers and self._waiting:
            error_ = UnavailableError("The worker process for scripts did not start.", hint="See the router's log.")
            self._refuse(self._waiting[0], error_)
        if worker.is_ready:
            self._grow()


class _ScriptWorker(asyncio.Protocol):
    """One process, and the socket that is its standard input."""

    def __init__(self, pool: ScriptWorkers) -> None:
        self.is_ready = False
        self._pool = pool
        self._process: subprocess.Popen[bytes] | None = None
        self._is_killed = False
        self._silence_s = (pool.options.lua_time_ms + pool.options.command_timeout_ms) / 1000
        self._buffer = bytearray()
        self._job: ScriptJob | None = None
        self._needs_rows_since: float | None = None
        self._watchdog: asyncio.TimerHandle | None = None
        self._lost = asyncio.Event()

    async def live(self, settings: Settings) -> None:
        """Start the process, and return when it has ended. Raises OSError."""
        ours, theirs = socket.socketpair()
        with ours, theirs:
            self._process = process = subprocess.Popen(
                [python_executable(), "-P", "-m", WORKER_MODULE, msgspec.json.encode(settings).decode()],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                cwd="/",
                env={
                    key: value for key, value in python_environment().items() if key.startswith(INTERPRETER_VARIABLES)
                },
                start_new_session=True,
            )
            self._watchdog = self._pool.loop.call_later(START_TIMEOUT_S, self.kill)
            await self._pool.loop.connect_accepted_socket(lambda: self, socket.socket(fileno=ours.detach()))
        if self._is_killed:
            process.kill()
        await self._lost.wait()
        process.kill()
        self._end(await asyncio.to_thread(process.wait))

    def start(self, job: ScriptJob) -> None:
        self._job, job.worker = job, self
        self.send(job.run)

    def send(self, message: Run | RunChain | Rows | Abort) -> None:
        """Let the process continue. The kernel limits its CPU time; the timer is for one that is stopped or starved."""
        self._needs_rows_since = None
        if not self._transport.is_closing():
            self._watchdog = self._pool.loop.call_later(self._silence_s, self.kill)
            self._transport.write(framed(message))

    @property
    def is_stalled(self) -> bool:
        """Whether its job has waited too long for rows."""
        if self._job is None or self._needs_rows_since is None:
            return False
        return self._pool.loop.time() - self._needs_rows_since > self._job.patience_s

    def displace(self) -> None:
        """End the job, which then starts again."""
        assert self._job is not None
        self._job.deliver(None)
        self.abandon()

    def abandon(self) -> None:
        self._detach()
        if self._needs_rows_since is not None:
            self.send(Abort())

    def kill(self) -> None:
        self._is_killed = True
        if self._process is not None:
            self._process.kill()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if len(self._buffer) < HEADER_BYTES + int.from_bytes(self._buffer[:HEADER_BYTES]) or self._is_killed:
            return
        buffer, self._buffer = self._buffer, bytearray()
        message = decode_answer(memoryview(buffer)[HEADER_BYTES:])  # an error closes the connection
        if self._watchdog is not None:
            self._watchdog.cancel()
        if not isinstance(message, Need):
            self._finish(message if isinstance(message, Done | ChainDone) else None)
        elif self._job is None:
            self.send(Abort())
        else:
            self._needs_rows_since = self._pool.loop.time()
            self._job.deliver(message)

    def connection_lost(self, exc: Exception | None) -> None:
        self._pool.remove(self)
        self._lost.set()

    def _finish(self, done: Done | ChainDone | None) -> None:
        if (job := self._detach()) is not None and done is not None:
            job.deliver(done)
        self.is_ready = True
        self._pool.release(self)

    def _detach(self) -> ScriptJob | None:
        job, self._job = self._job, None
        if job is not None:
            job.worker = None
        return job

    def _end(self, code: int) -> None:
        if self._watchdog is not None:
            self._watchdog.cancel()
        job, time_ms = self._detach(), self._pool.options.lua_time_ms
        error: ShardKVError
        if code == -signal.SIGPROF:
            message = f"The script used more than its limit of {time_ms} ms of CPU time. Nothing was written."
            error = ShardKVError(message, hint="Shorten it, or raise lua_time_ms in [router].")
        elif self._is_killed:
            error = UnavailableError("The process that ran the script was stopped or got no CPU. Nothing was written.")
        elif code in (-signal.SIGKILL, -signal.SIGTERM):  # not the script's fault, so the client may send it again
            error = UnavailableError("The process that ran the script was killed. Nothing was written.")
        else:
            error = ShardKVError(f"The process that ran the script ended with code {code}. Nothing was written.")
        if job is not None or not self._is_killed or not self.is_ready:
            log.warning("script_worker_ended code=%d script=%s", code, job.run.digest.decode() if job else "-")
        if job is not None:
            job.deliver(error)
