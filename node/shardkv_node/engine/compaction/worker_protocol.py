"""The protocol between a store and its worker process, over two pipes.

    message  = length u32 LE | body                 the body is msgpack, at most MESSAGE_BYTES_MAX
    request  = one job (job.py): an array, its first element the type of job
    reply    = [1, tables]                          done: JobResult
             | [2, code, message, detail, hint]     failed: an error of shardkv.errors

The next request follows the reply. The worker exits when the store closes its end. There is no version number. But
after an installation, a store of the previous release starts workers of the new one, so jobs and results only gain
fields at their end, with a default.
"""

import struct
from typing import Any, BinaryIO

import msgspec

from shardkv.errors import ShardKVError, StorageError, from_wire
from shardkv_node.engine.compaction.job import Job
from shardkv_node.engine.tables.meta import JobResult

MESSAGE_BYTES_MAX = 256 * 1024 * 1024
_LENGTH = struct.Struct("<I")


Outcome = JobResult | ShardKVError


class Failed(msgspec.Struct, array_like=True, frozen=True, tag=2):
    code: str
    message: str
    detail: dict[str, Any]
    hint: str


_encode = msgspec.msgpack.Encoder().encode
_decode_job: msgspec.msgpack.Decoder[Job] = msgspec.msgpack.Decoder(Job)
_decode_reply: msgspec.msgpack.Decoder[JobResult | Failed] = msgspec.msgpack.Decoder(JobResult | Failed)


def encode_job(job: Job) -> bytes:
    return _encode(job)


def decode_job(body: bytes) -> Job:
    return _decode_job.decode(body)


def encode_reply(outcome: JobResult | Exception) -> bytes:
    """Encode a reply. An error from outside shardkv.errors, which is a bug in a job, becomes a `StorageError` with its
    type."""
    if isinstance(outcome, JobResult):
        return _encode(outcome)
    if isinstance(outcome, ShardKVError):
        return _encode(Failed(outcome.code, outcome.message, outcome.detail, outcome.hint))
    failed = job_error(outcome)
    return _encode(Failed(failed.code, failed.message, failed.detail, failed.hint))


def job_error(error: Exception) -> StorageError:
    """Return the `StorageError` for an unexpected error in a job: a bug, or a lack of memory or threads."""
    if isinstance(error, MemoryError):
        return StorageError(
            "A storage job ran out of memory (MemoryError).",
            hint="Free memory on this machine, or open the store with a smaller memtable_bytes_max or block_bytes.",
        )
    return StorageError(f"A storage job failed with {type(error).__name__}: {error}.")


def decode_reply(body: bytes) -> Outcome:
    """Return the outcome of a job. Raises `msgspec.MsgspecError` if the data is not a reply."""
    reply = _decode_reply.decode(body)
    if isinstance(reply, JobResult):
        return reply
    return from_wire(reply.code, reply.message, reply.detail, reply.hint)


def write_message(pipe: BinaryIO, body: bytes) -> None:
    """Write a message. Raises `OSError` if the other end is closed."""
    pipe.write(_LENGTH.pack(len(body)) + body)
    pipe.flush()


def read_message(pipe: BinaryIO) -> bytes | None:
    """Return the next body, or None if the other end was closed, even in the middle of a message."""
    head = pipe.read(_LENGTH.size)
    if len(head) < _LENGTH.size:
        return None
    (length,) = _LENGTH.unpack(head)
    if length > MESSAGE_BYTES_MAX:
        return None
    body = pipe.read(length)
    return body if len(body) == length else None
