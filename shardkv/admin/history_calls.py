"""The methods of `Admin` for the history that nodes keep for watches."""

from collections.abc import Callable, Iterable

from shardkv.control.status.recorded_range import RecordedRange
lazy from shardkv.backup.cluster import Cluster
lazy from shardkv.backup.following.history import chosen, free_ranges, list_ranges
lazy from shardkv.backup.results import OnProgress
lazy from shardkv.client.core.connection_settings import Target
lazy from shardkv.control.status.status import Status


class HistoryCalls:
    """A part of `Admin`. This process must reach the nodes."""

    _target: Target
    status: Callable[..., Status]

    def _for_backup(self, rate_bytes_s: int, on_progress: OnProgress | None) -> Cluster:
        raise NotImplementedError

    def history(self, keyspace: str | None = None) -> list[RecordedRange]:
        """Return the ranges that are recorded for watches, largest first; by default those of all keyspaces."""
        return list_ranges(self._for_backup(0, None), keyspace, self.status().followed)

    def free_history(self, ids: Iterable[str] | None, *, keyspace: str | None = None) -> list[RecordedRange]:
        """Stop recording these ranges of `history`, or all of them with None, and let the nodes free their changes.

        `keyspace`: free only its ranges; by default that of the URL, or else all.

        Their watches and cursors get CursorExpired, unless another range has their keys. Returns the ranges. Raises
        InvalidArgument, and frees nothing, if an id is not listed.
        """
        ranges = chosen(self.history(self._target.narrowed(keyspace)), ids)
        free_ranges(self._for_backup(0, None), ranges)
        return ranges
