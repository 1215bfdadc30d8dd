"""The worker process, `python -P -m shardkv_node.engine.compaction.worker`: reads jobs from stdin and writes results to
stdout, one after the other.

It runs at a lower priority, keeps no file of the store open between jobs, and exits as soon as stdin closes, even in
the middle of a job: its parent was killed then, and must not run into its writes after a restart. The next open of the
store deletes incomplete outputs.
"""

import fcntl
import gc
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from queue import SimpleQueue
from typing import Any, BinaryIO, cast

# msgspec uses `typing` if this module is missing. Importing it would also load `inspect`, together 2 MB.
sys.modules.setdefault("typing_extensions", cast(Any, None))

from shardkv_node.engine.compaction.compaction import run  # noqa: E402
from shardkv_node.engine.compaction.job import CompactionJob, FlushJob, Job  # noqa: E402
from shardkv_node.engine.compaction.worker_protocol import decode_job, encode_reply, read_message, write_message  # noqa: E402
from shardkv_node.engine.files.vfs import OsVfs, Vfs  # noqa: E402

_NICENESS = 5


def main() -> None:
    """Serve jobs until stdin closes."""
    replies = _take_stdout()
    # Ctrl-C in a terminal reaches the whole foreground group: the parent decides how to react.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.nice(_NICENESS)
    gc.disable()  # jobs create millions of objects but no cycles, so reference counting frees them all
    gc.freeze()
    jobs: SimpleQueue[Job] = SimpleQueue()
    threading.Thread(target=_read_jobs, args=(cast(BinaryIO, sys.stdin.buffer), jobs), daemon=True).start()
    vfs = OsVfs()
    while True:
        reply = _reply_to(vfs, jobs.get())
        try:
            write_message(replies, reply)
        except OSError:
            os._exit(0)  # the parent closed the pipe
        gc.collect()  # clears the free lists: their objects keep whole arenas from being freed


def _reply_to(vfs: Vfs, job: Job) -> bytes:
    """Run the job and return the reply. Every error is a result too, even that of a bug."""
    started = time.monotonic()
    turn: WorkerLock | None = None

    def pause(written_bytes: int) -> None:
        """Limit the job to its rate, and let another worker have its turn."""
        if turn is not None:
            turn.end()
        if job.bytes_per_s:
            time.sleep(max(0.0, started + written_bytes / job.bytes_per_s - time.monotonic()))
        if turn is not None:
            turn.take()

    try:
        if isinstance(job, FlushJob | CompactionJob) and job.takes_turns:
            turn = WorkerLock(job.output_directory)
            turn.take()
        return encode_reply(run(vfs, job, pause))
    except Exception as error:  # noqa: BLE001
        return encode_reply(error)
    finally:
        if turn is not None:
            turn.close()


def _read_jobs(requests: BinaryIO, jobs: SimpleQueue[Job]) -> None:
    try:
        while (body := read_message(requests)) is not None:
            jobs.put(decode_job(body))
    except Exception as error:  # noqa: BLE001
        # The program was upgraded while its store was open. Exit, so that the parent does not wait for an answer.
        print(f"The storage worker does not understand its store: {error}", file=sys.stderr, flush=True)
        os._exit(1)
    os._exit(0)


def _take_stdout() -> BinaryIO:
    """Return the pipe to the parent. Anything printed goes to stderr instead."""
    replies = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)
    return replies


class WorkerLock:
    """Lets the workers of a node with little memory take turns, so that their peaks do not add up.

    It locks `directory`, to which their jobs write. Where directories cannot be locked, no worker waits.

    A worker needs up to four copies of a huge value while it writes its block, and a compaction two between its blocks.

    Invariant: the turn of a worker ends with its process, since it is a lock on a directory.
    """

    def __init__(self, directory: str) -> None:
        self._turn = os.open(directory, os.O_RDONLY)
        self._next = os.open(os.path.join(directory, os.pardir), os.O_RDONLY)
        """Locked by the worker that waits. Otherwise the one that ends its turn would get it again at once."""

    def take(self) -> None:
        with suppress(OSError):
            fcntl.flock(self._next, fcntl.LOCK_EX)
            fcntl.flock(self._turn, fcntl.LOCK_EX)
        with suppress(OSError):
            fcntl.flock(self._next, fcntl.LOCK_UN)

    def end(self) -> None:
        with suppress(OSError):
            fcntl.flock(self._turn, fcntl.LOCK_UN)

    def close(self) -> None:
        os.close(self._turn)
        os.close(self._next)


if __name__ == "__main__":
    main()
