"""`Backend`: what one call of `transact` needs from a cluster or an engine."""

from collections.abc import Collection, Generator, Sequence
from typing import Any, Protocol

from shardkv.transactions.buffered_write import StoredRow
from shardkv.transactions.footprint import Footprint
from shardkv.wire.frames import Message
from shardkv.wire.messages import Page, ScanRequest

type TransactionSteps[Result] = Generator[tuple[Message, float], Any, Result]
"""An operation. It yields each request with its timeout in seconds; the driver sends in the answer, or throws in the
error. The driver retries as it does for plain calls, but never after a TransactionConflict."""


class Backend(Protocol):
    """`verify` and `commit` raise ConditionFailed if a read is outdated, and TransactionConflict for any conflict."""

    write_bytes_max: int | None
    """The limit for the keys and values that an attempt writes. None: there is none."""

    def read(self, keys: list[bytes], *, confirmed: bool = False) -> TransactionSteps[list[StoredRow]]:
        """Return the row of each key. Unless `confirmed`, the rows of several keys may be outdated until `verify`."""
        ...

    def read_small(self, keys: list[bytes]) -> TransactionSteps[list[StoredRow]]:
        """Read rows like `read`, but a large value may be cut to `CUT_VALUE_BYTES`."""
        ...

    def page(self, scan: ScanRequest) -> TransactionSteps[Page]:
        """Return the first page of a scan."""
        ...

    def pages(self, scans: list[ScanRequest]) -> TransactionSteps[Sequence[Page | None]]:
        """Read a page of each scan; they differ only in range and size. It may leave out any page but the first."""
        ...

    def verify(self, footprint: Footprint, omitted: Collection[bytes]) -> TransactionSteps[None]:
        """Check that all reads show one moment. `omitted`: a key that was read alone, after all others."""
        ...

    def commit(self, footprint: Footprint) -> TransactionSteps[int | None]:
        """Apply the writes if all reads still hold. Returns their version, if they have a common one."""
        ...

    def reserve(
        self, footprint: Footprint, last_attempt_s: float, timeout_s: float, conflict_key: bytes | None
    ) -> TransactionSteps[bool]:
        """Hold back other writers of these keys and ranges for the next attempt. Returns whether that succeeded.

        `timeout_s`: what is left of the timeout of the call. `conflict_key`: that of the last attempt.
        Raises TransactionConflict if the caller has lost its place in the queue, and Overloaded.
        """
        ...

    def end_reservation(self) -> TransactionSteps[None]:
        """Let other writers continue while the attempt does, as if the lease of its reservation had run out."""
        ...

    def release(self) -> TransactionSteps[None]:
        """End an attempt, and its reservation."""
        ...


def immediately[Result](result: Result) -> TransactionSteps[Result]:
    """Return the steps of an operation that needs no request."""
    yield from ()
    return result
