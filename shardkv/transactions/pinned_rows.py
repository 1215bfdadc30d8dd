"""`PinnedRows`: a snapshot that answers the reads of a long attempt, so that they need no checks (T24).

Besides those of cluster.py, the driver sends these requests:

    OpenSnapshot -> SnapshotName    PinnedRequest -> Values or Page, as its request; nothing if it closes the snapshot

A snapshot is only a shortcut. After any error of one, the attempt continues without it.
"""

import string
from collections.abc import Iterable
from contextlib import suppress

from shardkv.errors import ShardKVError
from shardkv.limits import MIB
from shardkv.transactions.backend import TransactionSteps
from shardkv.transactions.footprint import Footprint, changed, merged
from shardkv.wire.checks import next_prefix
from shardkv.wire.frames import WANT_NO_VALUES, WANT_VERSIONS, Message, Read, Values
from shardkv.wire.messages import Page, ScanRequest
from shardkv.wire.snapshot import OpenedSnapshot, OpenSnapshot, SnapshotName
from shardkv.wire.transactions import Range

KEEP_MS = 10_000
"""How long the nodes keep the snapshot of a client that has died."""
OPEN_TIMEOUT_S = 1.0
CLOSE_TIMEOUT_S = 0.5
_WORD_BYTES = (string.ascii_letters + string.digits).encode()


class PinnedRequest(Message):
    """A read of a snapshot. Without a request, it closes the snapshot."""

    name: SnapshotName
    request: Read | ScanRequest | None


class PinnedRows:
    """One snapshot. `timeout_s`: for each request. All methods but `close` raise ShardKVError."""

    def __init__(self, name: OpenedSnapshot, timeout_s: float) -> None:
        self.first_id = name.first_id
        self._name = name
        self._timeout_s = timeout_s
        self._versions: dict[bytes, int] = {}
        self._ranges: list[Range] = []
        """The keys and ranges that it has shown."""
        self._matched = 0
        """Number of the footprint's first reads that agree with it."""

    @classmethod
    def open(cls, footprint: Footprint, timeout_s: float) -> TransactionSteps[PinnedRows | None]:
        """Take a snapshot around the reads of an attempt. Returns None if that fails."""
        prefix = _prefix_around(footprint)
        try:
            name = yield OpenSnapshot(prefix, next_prefix(prefix), KEEP_MS), min(timeout_s, OPEN_TIMEOUT_S)
        except ShardKVError:
            return None
        return cls(name, timeout_s)

    def read(self, read: Read) -> TransactionSteps[Values]:
        self._name.check_keys(read.keys)
        answer: Values = yield PinnedRequest(self._name, read), self._timeout_s
        self._versions.update(zip(read.keys, answer.versions or (), strict=True))
        return answer

    def page(self, scan: ScanRequest) -> TransactionSteps[Page]:
        self._name.check_range(scan.start, scan.stop)
        page: Page = yield PinnedRequest(self._name, scan), self._timeout_s
        return page

    def note_shown(self, page: Page, span: Range) -> None:
        """Note that the reads of the attempt agree with a page of this snapshot, which covers `span`."""
        self._versions.update(zip(page.keys, page.versions or (), strict=True))
        self._ranges = merged([*self._ranges, span])

    def compare(self, footprint: Footprint) -> TransactionSteps[None]:
        """Check that an attempt has read what the snapshot shows. Raises TransactionConflict."""
        count = len(footprint.versions)
        versions = footprint.reads_after(self._matched)
        for span in self._unshown(footprint.ranges):
            yield from self._compare_range(footprint, span)
        if unshown := [key for key in versions if key not in self._versions]:
            yield from self.read(Read(0, 0, 0, None, unshown, want=WANT_VERSIONS | WANT_NO_VALUES))
        for key, version in versions.items():
            if self._versions[key] != version:
                raise changed(key)
        self._matched = max(self._matched, count)

    def _unshown(self, ranges: Iterable[Range]) -> list[Range]:
        return [span for span in ranges if merged([*self._ranges, span]) != self._ranges]

    def _compare_range(self, footprint: Footprint, span: Range) -> TransactionSteps[None]:
        start: bytes | None = span[0]
        while start is not None:
            scan = ScanRequest(
                start, span[1], reverse=False, keys_only=True, limit=footprint.keys_max, page_bytes=MIB, shards=None
            )
            page = yield from self.page(scan)
            for key in page.keys:
                if not footprint.versions.get(key):
                    raise changed(key)
            start = page.frontier
        self._ranges = merged([*self._ranges, span])

    def close(self) -> TransactionSteps[None]:
        with suppress(ShardKVError):
            yield PinnedRequest(self._name, None), CLOSE_TIMEOUT_S


def _prefix_around(footprint: Footprint) -> bytes:
    """Return the prefix that the keys to come probably share: `row:` after `row:001` and `row:002`.

    A narrow one pauses fewer writers, and is more likely within the rights of the user.
    """
    keys = [*footprint.versions, *(start for start, _ in footprint.ranges)]
    first, last = min(keys), max(keys)
    common = next((at for at, byte in enumerate(first) if byte != last[at]), len(first))
    prefix = first[:common].rstrip(_WORD_BYTES)
    while prefix and not all(_ends_within(stop, prefix) for _, stop in footprint.ranges):
        prefix = prefix[:-1]
    return prefix


def _ends_within(stop: bytes | None, prefix: bytes) -> bool:
    end = next_prefix(prefix)
    return end is None or (stop is not None and stop <= end)
