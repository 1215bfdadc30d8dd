"""`Bucket`: the objects of backups on an S3 server. Endpoint, region and keys come from the AWS_ variables."""

import itertools
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from functools import partial

import msgspec
import obstore
from obstore.store import S3Store

from shardkv.backup.location.changes_format import FOLLOW_LOCK
from shardkv.backup.location.format import LOCK, READER_NAME, READERS, BackupDamage
from shardkv.backup.location.objects import CHUNK_BYTES, NameSpans, OnHolder, Outage, UploadInterrupted
from shardkv.backup.location.s3_address import S3Address
from shardkv.backup.location.s3_lease import BAR, Lease, holder_of, read_lease, server_time
from shardkv.backup.location.s3_requests import Requests, Transient
from shardkv.backup.location.s3_settings import settings_of
from shardkv.backup.location.s3_trial import keeps_versions, try_server
from shardkv.backup.results import OnProgress, Progress
from shardkv.errors import StorageError
from shardkv.limits import KIB, MIB

PART_BYTES = 5 * MIB
"""The smallest part of an upload that S3 accepts."""
RANGE_BYTES = 8 * MIB
"""Bytes per GET, which is as much as a failure repeats."""
SMALL_BYTES = 16 * KIB
"""Uploads up to this size need no extra time on any link."""
PAGE_NAMES = 1000
"""The most that S3 lists in one request."""
UPLOAD_TIMEOUT_S = 120.0
UPLOAD_TIMEOUT_GROWTH, UPLOAD_TIMEOUT_MAX_S = 4, 7680.0
"""obstore cannot tell a slow upload from a stuck one. So after one has timed out, the next ones get more time."""


class Bucket:
    """See `ObjectStorage`."""

    may_stall = True

    def __init__(self, address: S3Address, on_progress: OnProgress, suffix: str = "") -> None:
        self._suffix = suffix
        self._requests = Requests(address, settings_of(address, os.environ), on_progress)
        self._store = self._requests.store
        self._upload_timeout_s = UPLOAD_TIMEOUT_S
        self._upload_stores: dict[float, S3Store] = {}
        self._is_sorted = not address.bucket.endswith("--x-s3")
        """Directory buckets (S3 Express) list their objects in no order."""
        self._names_versions = False
        self.location = self._requests.location

    def sizes(self, prefix: str) -> dict[str, int]:
        def list_all() -> dict[str, int]:
            return {each["path"]: each["size"] for page in self._store.list(prefix, chunk_size=1000) for each in page}

        return self._requests.retrying("list", prefix, list_all)

    def folders(self, prefix: str) -> list[str]:
        def skip_folder(name: str) -> str:
            return f"{name.rpartition('/')[0]}/z" if name.count("/") > prefix.count("/") + 1 else name

        return sorted({name.rpartition("/")[0] for name, _ in self._listing(prefix, skip_folder)} - {prefix})

    def sizes_within(self, spans: NameSpans) -> Iterator[tuple[str, int]]:
        bounds = sorted((f"{folder}/{first}", f"{folder}/{stop}") for folder, (first, stop) in spans.items())

        def skip_to_span(name: str) -> str | None:
            return next((first for first, stop in bounds if name < stop), None)

        for name, size in self._listing(next(iter(spans), "").rpartition("/")[0], skip_to_span):
            folder, _, own_name = name.rpartition("/")
            if folder in spans and spans[folder][0] <= own_name < spans[folder][1]:
                yield name, size

    def _listing(self, prefix: str, skip: Callable[[str], str | None]) -> Iterator[tuple[str, int]]:
        """Yield objects page by page. `skip`: given the last name so far, the one after which to continue, if any.

        One page can serve many small folders, and a large one costs only the pages that are wanted.
        """

        def page_after(name: str) -> list[tuple[str, int]]:
            pages = self._store.list(prefix, offset=name or None, chunk_size=PAGE_NAMES)
            return [(each["path"], each["size"]) for each in next(pages, [])]

        last = ""
        while self._is_sorted:
            if (after := skip(last)) is None:
                return
            after = max(after, last)
            page = self._requests.retrying("list", prefix, partial(page_after, after))
            if page and page[0][0] <= after:  # the server ignores `start-after`
                break
            yield from page
            if len(page) < PAGE_NAMES:
                return
            last = page[-1][0]
        yield from ((name, size) for name, size in self.sizes(prefix).items() if name > last)

    def links(self) -> list[str]:
        return []

    def read(self, name: str) -> Iterator[bytes]:
        size = self._requests.retrying("read", name, partial(self._store.head, name))["size"]
        for start in range(0, size, RANGE_BYTES):
            get = partial(self._store.get_range, name, start=start, end=min(size, start + RANGE_BYTES))
            data = memoryview(self._requests.retrying("read", name, get))
            for offset in range(0, len(data), CHUNK_BYTES):
                yield bytes(data[offset : offset + CHUNK_BYTES])

    def read_whole(self, name: str, bytes_max: int) -> bytes:
        def get() -> bytes | None:
            found = self._store.get(name)
            return bytes(found.bytes()) if found.meta["size"] <= bytes_max else None

        data = self._requests.retrying("read", name, get)
        if data is None:
            raise BackupDamage(f"{self.location}/{name} is damaged: it has more than {bytes_max:,} bytes.")
        return data

    def write(self, name: str, chunks: Iterable[bytes]) -> None:
        start, rest = bytearray(), iter(chunks)
        for chunk in rest:
            start += chunk
            if len(start) >= PART_BYTES and not isinstance(chunks, list):
                self._upload(name, itertools.chain([bytes(start)], rest))
                return
        if len(start) <= SMALL_BYTES:
            result = self._requests.retrying("write", name, partial(self._store.put, name, bytes(start)))
            self._names_versions = result["version"] not in (None, "null")
            return
        for attempts_left in reversed(range(4)):
            try:
                self._upload(name, [bytes(start)])
                return
            except UploadInterrupted:
                if not attempts_left:
                    raise

    def _upload(self, name: str, chunks: Iterable[bytes]) -> None:
        """obstore retries the parts, for as long as `Requests` would.

        Raises UploadInterrupted if the server still answers.
        """
        timeout_s, started, once = self._upload_timeout_s, time.monotonic(), partial(self._requests.once, "write", name)
        if timeout_s not in self._upload_stores:
            timeouts = {"timeout": timedelta(seconds=timeout_s)}
            self._upload_stores[timeout_s] = self._requests.open_store(timeouts, retries=True)
        writer = obstore.open_writer(self._upload_stores[timeout_s], name, buffer_size=PART_BYTES, max_concurrency=2)
        try:
            for chunk in chunks:
                once(partial(writer.write, chunk))
            once(writer.close)  # not after an error: this is what creates the object
        except Transient as error:
            read_lease(self._requests, LOCK)
            if time.monotonic() - started >= timeout_s:
                self._upload_timeout_s = min(UPLOAD_TIMEOUT_GROWTH * timeout_s, UPLOAD_TIMEOUT_MAX_S)
            raise UploadInterrupted(error.message, hint=error.hint) from error

    def delete(self, names: list[str]) -> None:
        if names:
            self._requests.delete(names)

    @contextmanager
    def locked(self, name: str = LOCK, *, rotates: bool = False) -> Iterator[Callable[[], None]]:
        lease = Lease(self._requests, name, rotates=rotates)
        with lease.held():
            yield lease.check

    def unlock(self, on_holder: OnHolder) -> bool:
        # Only one: `follow` may be running.
        for name, command in ((LOCK, "`backup create` or `prune`"), (FOLLOW_LOCK, "`backup follow`")):
            if (lease := read_lease(self._requests, name + self._suffix)) is not None:
                on_holder(f"{command}, {holder_of(lease)}", lease.holder.is_alive is not False)
                self.delete([name + self._suffix])
                return True
        return False

    def try_server(self) -> list[str]:
        return try_server(self._requests, self.sizes)

    def keeps_versions(self) -> bool:
        return self._names_versions and keeps_versions(self._requests)

    def bar(self, name: str) -> None:
        self.write(name, [msgspec.json.encode(BAR)])

    def is_barred(self, name: str) -> bool:
        lease = read_lease(self._requests, name)
        return lease is not None and lease.holder.token == BAR.token

    @contextmanager
    def reading(self, id: str) -> Iterator[None]:
        with ExitStack() as stack:
            try:
                stack.enter_context(Lease(self._requests, f"{READERS}/{id}.{os.urandom(8).hex()}").held())
            except StorageError:
                notice = f"This command cannot write to {self.location}, so `prune` does not know what it reads."
                self._requests.report(Progress("preparing", notice=notice))
            yield

    def being_read(self, ids: list[str]) -> set[str]:
        """Return the backups among `ids` that have a reader, and delete the leases that have expired."""
        names = [*filter(None, map(READER_NAME.fullmatch, self.sizes(READERS)))]
        try:
            server_s = server_time(self._requests) if names else 0.0
        except Outage:
            raise
        except StorageError:  # a dry run may be unable to write
            server_s = 0.0
        found = set()
        for name in names:
            lease = read_lease(self._requests, name[0])
            if lease is not None and lease.has_expired(server_s):
                with suppress(StorageError):
                    self.delete([name[0]])
            elif lease is not None:
                found.add(name["id"])
        return found & {*ids}
