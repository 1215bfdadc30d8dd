"""The health of a store: whether it accepts writes, and why not.

Invariant: a poisoned store stays poisoned. After a failed write or sync, the contents of the disk are unknown; only
recovery, which reads them, can tell.
"""

from collections.abc import Callable

from shardkv.errors import DiskFull, ShardKVError, StorageError, StoreClosed, StorePoisoned, WritesBlocked
from shardkv_node.engine.files.vfs import Vfs

_DISK_CHECK_INTERVAL_S = 1.0
_DISK_CHECK_INTERVAL_MIN_S = 0.01
FILL_BYTES_PER_S = 1024 * 1024 * 1024
"""Rate at which a disk may fill up. Free space is checked again before it can have fallen below the reserve."""
DELETES_RESERVE_DIVISOR = 8
"""Deletes are accepted until free space falls to this fraction of the reserve (1/8). The log, tables and manifest need
the rest to free space again."""

FLUSH, COMPACTION, REMOVAL = "flush", "compaction", "removal of a file"
"""Kinds of background work."""
RETRY_PAUSE_S = 1.0
"""Pause before failed background work is tried again."""


class StoreHealth:
    """Tracks disk errors, free disk space and failing background work. `monotonic` returns seconds."""

    __slots__ = (
        "_check_at",
        "_directory",
        "_free_bytes",
        "_monotonic",
        "_reserve_bytes",
        "_retry_at",
        "_vfs",
        "awaits_disk",
        "cause",
        "closed",
        "closing",
        "failing",
        "job_failures",
        "space_until",
    )

    def __init__(self, vfs: Vfs, directory: str, *, reserve_bytes: int, monotonic: Callable[[], float]) -> None:
        self._vfs = vfs
        self._directory = directory
        self._reserve_bytes = reserve_bytes
        self._monotonic = monotonic
        self._check_at = monotonic()
        self._free_bytes = reserve_bytes
        self.space_until = 0.0
        """Time until which the disk counts as having enough free space."""
        self.cause: BaseException | None = None
        """The error that poisoned the store."""
        self.awaits_disk = False
        """Whether the owner keeps the poisoned store open for reads, because its disk accepts no writes to reopen
        it."""
        self.failing: dict[str, StorageError] = {}
        """Errors of failing background work, by kind. A success removes the entry."""
        self._retry_at: dict[str, float] = {}
        """Time of the next attempt, by kind of failed work."""
        self.job_failures = 0
        self.closed = False
        """Whether the store is closed."""
        self.closing = False
        """Whether background work has ended, because the store is being closed."""

    @property
    def poisoned(self) -> bool:
        return self.cause is not None

    @property
    def may_change_files(self) -> bool:
        """Whether background work may still install and delete files. If not, the next open deletes unused ones."""
        return not (self.closing or self.cause is not None)

    def may_try(self, kind: str) -> bool:
        """Return whether this kind of background work may start: not shortly after it failed."""
        return self.may_change_files and (kind not in self.failing or self._monotonic() >= self._retry_at[kind])

    def note_failure(self, kind: str, error: ShardKVError, *, pause_s: float = RETRY_PAUSE_S) -> None:
        """Record that background work failed. Work of that kind is tried again after the pause."""
        if self.may_change_files:
            self.job_failures += 1
            self._retry_at[kind] = self._monotonic() + pause_s
            self.failing[kind] = error if isinstance(error, StorageError) else StorageError(str(error))

    def note_success(self, kind: str) -> None:
        self.failing.pop(kind, None)
        self.failing.pop(REMOVAL, None)

    @property
    def background(self) -> StorageError | None:
        """An error of failing background work, or None."""
        return next(iter(list(self.failing.values())), None) if self.failing else None

    def poison(self, cause: BaseException) -> StorePoisoned:
        """Reject all further writes. Returns the error for the current ones. The first cause is kept."""
        if self.cause is None:
            self.cause = cause
        return self._poison_error()

    def refusal(self, *, blocker: StorageError | None = None, deletes_only: bool = False) -> StorageError | None:
        """Return why a write is rejected now, or None.

        `blocker`: the error of the work that writers wait for. `deletes_only`: for a write that only deletes keys.
        """
        if self.cause is not None or self.closed:
            return self.permanent_refusal()
        minimum = self._reserve_bytes // DELETES_RESERVE_DIVISOR if deletes_only else self._reserve_bytes
        if self._free() < minimum:
            refused = "writes are refused, deletes too" if deletes_only else "only deletes are taken"
            return DiskFull(
                f"The disk of {self._directory} has {self._free_bytes} bytes free, less than the reserve of "
                f"{minimum}; {refused}, reads go on.",
                detail={"free_bytes": self._free_bytes, "reserve_bytes": minimum},
                hint="Delete keys, free space on this disk, or lower disk_reserve_bytes; writes resume by themselves."
                if not deletes_only
                else "Free space on this disk; deletes, and then all writes, resume by themselves.",
            )
        if blocker is not None:
            message = f"Writes are blocked because a flush or compaction keeps failing: {blocker.message}"
            hint = f"{blocker.hint} Writes resume by themselves once it succeeds.".lstrip()
            if isinstance(blocker, DiskFull):
                return DiskFull(message, hint=hint)
            return WritesBlocked(message, detail={"temporary": True}, hint=hint)
        return None

    def permanent_refusal(self) -> StorageError | None:
        """Return why no write is accepted until the store is opened again, or None."""
        if self.closed:
            return self.closed_error()
        if self.cause is None:
            return None
        return self._disk_error(self.cause) if self.awaits_disk else self._poison_error()

    def _free(self) -> int:
        now = self._monotonic()
        if now >= self._check_at:  # even without a reserve: this also notices a deleted directory
            self._free_bytes = self._vfs.free_bytes(self._directory)
            above_reserve = self._free_bytes - self._reserve_bytes
            interval_s = _DISK_CHECK_INTERVAL_S
            if above_reserve >= 0:
                interval_s = min(interval_s, max(_DISK_CHECK_INTERVAL_MIN_S, above_reserve / FILL_BYTES_PER_S))
            self._check_at = now + interval_s
            self.space_until = self._check_at if above_reserve >= 0 else 0.0
        return self._free_bytes

    def require_open(self) -> None:
        """Raise `StoreClosed` if the store is closed."""
        if self.closed:
            raise self.closed_error()

    def closed_error(self) -> StoreClosed:
        """Return the error for calls of a closed store."""
        return StoreClosed(f"The store at {self._directory} is closed.", hint="Open it again to use it.")

    def _disk_error(self, cause: BaseException) -> DiskFull:
        reason = cause.message if isinstance(cause, ShardKVError) else cause
        return DiskFull(
            f"The disk of {self._directory} takes no writes; reads go on. {reason}",
            hint=f"{cause.hint if isinstance(cause, ShardKVError) else ''} Writes resume by themselves.".lstrip(),
        )

    def _poison_error(self) -> StorePoisoned:
        cause = self.cause.message if isinstance(self.cause, ShardKVError) else self.cause
        first = "Free space on this disk first, then close" if isinstance(self.cause, DiskFull) else "Close"
        return StorePoisoned(
            f"The store at {self._directory} takes no more writes until it is closed and opened again, because a disk "
            f"write failed: {cause} Writes that were not acknowledged may or may not have been applied.",
            hint=f"{first} it and open it again: recovery keeps every acknowledged write.",
        )
