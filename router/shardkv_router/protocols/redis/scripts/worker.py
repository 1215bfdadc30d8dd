"""The worker process: runs the scripts that its router sends on standard input, until that is closed.

Invariant: the kernel enforces its limits, so they hold inside any function of Lua, and also after the router has died.
Before the first script, the process loses the ability to open a file or socket.
"""

from __future__ import annotations

import fractions  # noqa: F401 - INCRBYFLOAT imports it, and no file can be opened then
import gc
import os
import resource
import signal
import socket
import sys
from contextlib import suppress
from time import process_time

import msgspec

from shardkv_router.protocols.redis.scripts.messages import (
    HEADER_BYTES,
    Abort,
    Need,
    Ready,
    Rows,
    Run,
    Settings,
    decode_request,
    framed,
)
from shardkv_router.protocols.redis.scripts.sandbox import Sandbox

PYTHON_BYTES = 512 * 1024 * 1024
FRAME_COPIES = 16
"""Address space besides that of Lua: for Python itself, and for this many copies of the largest message."""
FETCH_CPU_S = 0.0003
"""CPU time that a script gains with each request for rows. One takes about 0.1 ms, which is not the script's doing."""


def main(settings: Settings) -> None:
    router = socket.socket(fileno=0)
    router.settimeout(None)
    stream = router.makefile("rb")
    cpu_deadline = 0.0

    def receive() -> Run | Rows | Abort:
        body = stream.read(int.from_bytes(stream.read(HEADER_BYTES)))
        if not body:
            os._exit(0)
        request: Run | Rows | Abort = decode_request(body)
        return request

    def fetch(need: Need) -> Rows | None:
        nonlocal cpu_deadline
        router.sendall(framed(need))
        answer = receive()
        if not isinstance(answer, Rows):
            return None
        if answer.rows:  # only new keys earn time, and their number is limited
            cpu_deadline += FETCH_CPU_S
            signal.setitimer(signal.ITIMER_PROF, max(cpu_deadline - process_time(), 0.001))
        return answer

    sandbox = Sandbox(settings)
    gc.freeze()
    _confine(settings)
    router.sendall(framed(Ready()))
    while isinstance(run := receive(), Run):
        cpu_deadline = process_time() + settings.time_ms / 1000
        signal.setitimer(signal.ITIMER_PROF, settings.time_ms / 1000)
        done = sandbox.run(run, fetch)
        signal.setitimer(signal.ITIMER_PROF, 0)
        router.sendall(framed(done))
        del run, done


def _confine(settings: Settings) -> None:
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    os.environ.clear()
    os.dup2(1, 2)
    address_space = PYTHON_BYTES + 2 * settings.memory_bytes + FRAME_COPIES * settings.limits.frame_bytes_max
    with suppress(ValueError, OSError):  # it is lower already, or this system has no such limit
        resource.setrlimit(resource.RLIMIT_AS, (address_space, address_space))
    for limit in (resource.RLIMIT_CORE, resource.RLIMIT_FSIZE, resource.RLIMIT_NPROC, resource.RLIMIT_NOFILE):
        resource.setrlimit(limit, (0, 0))


if __name__ == "__main__":
    main(msgspec.json.decode(sys.argv[1], type=Settings))
