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


def main(settings: Settings) -> None:
    router = socket.socket(fileno=0)
    router.settimeout(None)
    stream = router.makefile("rb")

    def receive() -> Run | Rows | Abort:
        body = stream.read(int.from_bytes(stream.read(HEADER_BYTES)))
        if not body:
            os._exit(0)
        request: Run | Rows | Abort = decode_request(body)
        return request

    def fetch(need: Need) -> Rows | None:
        router.sendall(framed(need))
        answer = receive()
        return answer if isinstance(answer, Rows) else None

    sandbox = Sandbox(settings)
    gc.freeze()
    _confine(settings)
    router.sendall(framed(Ready()))
    while isinstance(run := receive(), Run):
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
