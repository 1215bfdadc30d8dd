"""Decodes Parquet and Arrow files in a child process, whose memory the operating system limits.

A few stored bytes can stand for gigabytes. No footer shows that in advance, and pyarrow has no limit of its own.
The child gets the file's bytes from its parent, so it needs no path and no credentials. They take turns:

    child    `READY`, once. Before it, the start of Python may have printed anything
    parent   a `Decode`, the size of the file, and the limit
    child    `(size, offset)`, which the parent answers with the number of these bytes, and them; or
             True and a batch, which the parent answers with whether it wants another; or
             None after the last batch; or the exception that has ended the file

A batch is an Arrow stream, the file's bytes are raw, and all else is pickled.

Invariants: the limits of the caller's process never change. The child has room for the file's bytes before it requests
them. Otherwise a MemoryError would leave some in the pipe, and they would be unpickled as the next message.
"""

import atexit
import os
import pickle
import subprocess
import sys
from collections.abc import Generator, Iterator
from contextlib import suppress
from io import BufferedReader
from typing import IO, BinaryIO, cast
lazy import resource

import pyarrow as pa

from shardkv.base.forks import call_on_fork, notice_fork
from shardkv.base.interpreter import python_environment, python_executable
from shardkv.importing.arrow.file_batches import Decode
from shardkv.importing.arrow.remote_file import RemoteFile

_PROGRAM = f"import sys; sys.modules['numpy'] = None; from {__name__} import serve; serve()"
"""numpy is slow to load, and its threads reserve memory."""

READY = b"\0shardkv decoder\n"

type _Child = subprocess.Popen[bytes]


class _IdleChildren:
    """A child starts in 0.1 s, so it serves one file after another, until the program ends."""

    def __init__(self) -> None:
        self._children: list[_Child] = []
        call_on_fork(self)
        atexit.register(self._stop_all)

    def take(self) -> _Child:
        notice_fork()
        with suppress(IndexError):
            while (child := self._children.pop()).poll() is not None:
                _stop(child)
            return child
        child = subprocess.Popen(
            [python_executable(), "-P", "-c", _PROGRAM],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            # Arrow's own allocator reserves more than it uses.
            env=python_environment() | {"ARROW_DEFAULT_MEMORY_POOL": "system"},
            start_new_session=True,  # Ctrl-C is for the parent
        )
        assert child.stdout is not None
        for line in child.stdout:
            if line.endswith(READY):
                break
        return child

    def put(self, child: _Child) -> None:
        self._children.append(child)

    def on_fork(self) -> None:
        self._stop_all()  # `kill` finds that they are not its children, so this only closes the pipes

    def _stop_all(self) -> None:
        while self._children:
            _stop(self._children.pop())


_idle = _IdleChildren()


def _stop(child: _Child) -> None:
    with suppress(OSError), child:
        child.kill()


def decode_apart(decode: Decode, stream: BinaryIO, size: int, memory_bytes: int) -> Generator[pa.RecordBatch]:
    """Yield the batches of `decode(stream)`, or raise its error. Raises MemoryError beyond `memory_bytes`."""
    try:
        child = _idle.take()
    except FileNotFoundError:  # a frozen program has no interpreter to start
        yield from decode(stream)
        return
    assert child.stdin is not None and child.stdout is not None
    is_idle = False
    try:
        _send(child.stdin, (decode, size, memory_bytes))
        while (message := pickle.load(child.stdout)) is True or isinstance(message, tuple):
            if message is not True:
                stream.seek(message[1])
                data = stream.read(message[0])
                _send(child.stdin, len(data), data)
                del data
                continue
            try:
                yield from list(pa.ipc.open_stream(child.stdout))
            except GeneratorExit:
                _send(child.stdin, False)  # noqa: FBT003
                is_idle = True
                return
            _send(child.stdin, True)  # noqa: FBT003
        is_idle = not isinstance(message, MemoryError)
        if message is not None:
            raise message
    except EOFError, BrokenPipeError, pickle.UnpicklingError:
        _stop(child)
        raise OSError(f"the process that decodes it has ended with the code {child.returncode}") from None
    finally:
        (_idle.put if is_idle else _stop)(child)


def _send(pipe: IO[bytes], message: object, raw: bytes = b"") -> None:
    pickle.dump(message, pipe)
    pipe.write(raw)
    pipe.flush()


def serve() -> None:
    """Run the child, until its parent closes the pipe."""
    requests, replies = cast("BufferedReader", sys.stdin.buffer), open(os.dup(1), "wb")  # noqa: SIM115
    os.dup2(2, 1)  # what a library prints must not get between the messages
    replies.write(READY)
    replies.flush()

    def read_at(size: int, offset: int) -> bytes:
        data = bytearray(size)
        try:
            _send(replies, (size, offset))
            length = requests.readinto(memoryview(data)[: pickle.load(requests)])
        except MemoryError:  # even for a few bytes
            os._exit(1)
        return data.take_bytes(length)

    while True:
        decode, size, memory_bytes = pickle.load(requests)
        _limit_memory(memory_bytes)
        batches = decode(cast(BinaryIO, RemoteFile(read_at, size)))
        while _send_next(batches, replies) and pickle.load(requests):
            pass
        del batches


def _limit_memory(memory_bytes: int) -> None:
    if sys.platform == "linux":  # elsewhere, this limit does not cover what Arrow allocates
        hard = resource.getrlimit(resource.RLIMIT_DATA)[1]
        soft = memory_bytes if hard == resource.RLIM_INFINITY else min(memory_bytes, hard)
        resource.setrlimit(resource.RLIMIT_DATA, (soft, hard))


def _send_next(batches: Iterator[pa.RecordBatch], replies: IO[bytes]) -> bool:
    """Return whether there was another batch."""
    try:
        records = next(batches, None)
    except Exception as error:  # noqa: BLE001
        _send(replies, error)
        return False
    _send(replies, None if records is None else True)
    if records is not None:
        with pa.ipc.new_stream(replies, records.schema) as writer:
            writer.write(records)
        replies.flush()
    return records is not None
