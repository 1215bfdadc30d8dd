"""`Bucket`: the objects of backups on an S3 server. Endpoint, region and keys come from the AWS_ variables."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path

import msgspec
import obstore
from obstore.exceptions import AlreadyExistsError, BaseError, PreconditionError
from obstore.store import S3Store

from shardkv.backup.format import LOCK
from shardkv.backup.objects import CHUNK_BYTES
from shardkv.errors import StorageError, StoreLocked
from shardkv.limits import MIB

PART_BYTES = 5 * MIB
"""The smallest part of an upload that S3 accepts."""
RANGE_BYTES = 8 * MIB
"""Bytes per GET, so that a slow reader never runs into the timeout of a request."""
HINT = "Check the bucket, and AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."


class _Holder(msgspec.Struct, frozen=True):
    """The contents of the lock object, as JSON."""

    host: str
    pid: int
    pid_space: str
    token: str

    @property
    def is_alive(self) -> bool | None:
        """None: that cannot be seen from here."""
        if not self.pid_space or self.pid_space != _pid_space():
            return None
        try:
            with suppress(PermissionError):
                os.kill(self.pid, 0)
        except ProcessLookupError:
            return False
        return True


def _pid_space() -> str:
    """Identify the processes that this one can see; containers can share a host name. Empty: unknown."""
    try:
        return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return ""


class Bucket:
    """See `Objects`. The lock is an object, written with a conditional put."""

    def __init__(self, bucket: str, prefix: str) -> None:
        self.location = f"s3://{bucket}/{prefix}".rstrip("/")
        is_plain = os.environ.get("AWS_ENDPOINT_URL", "").startswith("http://")
        with self._reported("open", ""):
            self._store = S3Store(
                bucket,
                prefix=prefix or None,
                client_options={"allow_http": True} if is_plain else None,
                retry_config={"max_retries": 8, "retry_timeout": timedelta(minutes=1)},
            )

    @contextmanager
    def _reported(self, action: str, name: str) -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            answered = re.search("<Message>(.*?)</Message>", str(error))
            reason = answered[1] if answered else str(error).partition("\n")[0]
            raise StorageError(f"Cannot {action} {self.location}/{name}: {reason.rstrip('.')}.", hint=HINT) from error

    def sizes(self, prefix: str) -> dict[str, int]:
        with self._reported("list", prefix):
            return {each["path"]: each["size"] for page in self._store.list(prefix, chunk_size=1000) for each in page}

    def read(self, name: str) -> Iterator[bytes]:
        with self._reported("read", name):
            size = self._store.head(name)["size"]
            for start in range(0, size, RANGE_BYTES):
                data = memoryview(self._store.get_range(name, start=start, end=min(size, start + RANGE_BYTES)))
                for offset in range(0, len(data), CHUNK_BYTES):
                    yield bytes(data[offset : offset + CHUNK_BYTES])

    def write(self, name: str, chunks: Iterable[bytes]) -> None:
        with self._reported("write", name):
            writer = obstore.open_writer(self._store, name, buffer_size=PART_BYTES, max_concurrency=2)
            for chunk in chunks:
                writer.write(chunk)
            writer.close()  # not after an error: this is what creates the object

    def delete(self, names: list[str]) -> None:
        if names:
            with self._reported("delete", names[0]):
                self._store.delete(names)

    @contextmanager
    def locked(self) -> Iterator[Callable[[], None]]:
        me = _Holder(socket.gethostname(), os.getpid(), _pid_space(), os.urandom(8).hex())

        def check() -> None:
            holder, _ = self._read_lock()
            if holder != me:
                who = "another command" if holder is None else f"process {holder.pid} on {holder.host}"
                raise StoreLocked(
                    f"The lock of {self.location} was taken by {who}.",
                    hint=f"Wait for it. If it no longer runs, use `shardkv backup unlock {self.location}`.",
                )

        holder, e_tag = self._read_lock()
        with self._reported("write", LOCK), suppress(AlreadyExistsError, PreconditionError):
            if e_tag is None:
                self._store.put(LOCK, msgspec.json.encode(me), mode="create")
            elif holder is not None and holder.is_alive is False:
                self._store.put(LOCK, msgspec.json.encode(me), mode={"e_tag": e_tag})
        check()
        try:
            yield check
        finally:
            with suppress(StorageError):
                check()
                self.delete([LOCK])

    def _read_lock(self) -> tuple[_Holder | None, str | None]:
        """Return the holder, unless the lock is damaged, and the tag of the object, if it exists."""
        e_tag = None
        with self._reported("read", LOCK), suppress(FileNotFoundError, msgspec.MsgspecError, UnicodeError):
            found = self._store.get(LOCK)
            e_tag = found.meta["e_tag"] or ""
            return msgspec.json.decode(bytes(found.bytes()), type=_Holder), e_tag
        return None, e_tag

    def unlock(self) -> bool:
        _, e_tag = self._read_lock()
        if e_tag is not None:
            self.delete([LOCK])
        return e_tag is not None
