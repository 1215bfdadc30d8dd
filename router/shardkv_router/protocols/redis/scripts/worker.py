"""The worker process: runs the scripts that its router sends on standard input, until that is closed.

Invariant: the kernel enforces its limits, so they hold inside any function of Lua, and also after the router has died.
Before the first script, the process loses the ability to open a file or socket.
"""

import fractions  # noqa: F401 - INCRBYFLOAT imports it, and no file can be opened then
import gc
import os
import resource
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from time import process_time

import msgspec

from shardkv_router.protocols.redis.scripts.calls import Fetch
from shardkv_router.protocols.redis.scripts.messages import (
    HEADER_BYTES,
    Abort,
    ChainDone,
    Done,
    Need,
    Ready,
    Rows,
    Run,
    RunChain,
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
CHAIN_BYTES_MAX = 1024 * 1024
CHAIN_CPU_S_MAX = 0.1
"""A chain ends when its results are this large, or have taken this long. A round trip for each then matters little."""


def main(settings: Settings) -> None:
    router = socket.socket(fileno=0)
    router.settimeout(None)
    stream = router.makefile("rb")
    cpu_deadline = 0.0

    def receive() -> Run | RunChain | Rows | Abort:
        body = stream.read(int.from_bytes(stream.read(HEADER_BYTES)))
        if not body:
            os._exit(0)
        request: Run | RunChain | Rows | Abort = decode_request(body)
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

    def run_script(run: Run, fetch: Fetch) -> Done:
        nonlocal cpu_deadline
        cpu_deadline = process_time() + settings.time_ms / 1000
        signal.setitimer(signal.ITIMER_PROF, settings.time_ms / 1000)
        done = sandbox.run(run, fetch)
        signal.setitimer(signal.ITIMER_PROF, 0)
        return done

    sandbox = Sandbox(settings)
    gc.freeze()
    _confine(settings)
    router.sendall(framed(Ready()))
    while isinstance(job := receive(), Run | RunChain):
        router.sendall(framed(run_script(job, fetch) if isinstance(job, Run) else run_chain(job, run_script)))
        del job


def run_chain(chain: RunChain, run_script: Callable[[Run, Fetch], Done]) -> ChainDone:
    results: list[Done] = []
    needs: list[Need] = []
    size, end_at = 0, process_time() + CHAIN_CPU_S_MAX
    for run in chain.runs:
        run.rows = {key: chain.rows[key] for key in run.keys or () if key in chain.rows}
        done = run_script(run, needs.append)
        if needs:
            break
        results.append(done)
        chain.rows |= done.changes
        size += len(done.reply) + sum(len(key) + len(row.value or b"") for key, row in done.changes.items())
        if size > CHAIN_BYTES_MAX or process_time() > end_at:
            break
    return ChainDone(results)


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
