"""`SeriesEndTracker`: records where the series of a location end. ../location/series_ends.py has the format."""

import time
from collections.abc import Collection

from msgspec.structs import replace

from shardkv.backup.following.series_writer import WriterContext, cluster_id_of
from shardkv.backup.location.changes_format import first_id_of
from shardkv.backup.location.series_ends import EndsWriter, SeriesEnd
from shardkv.backup.results import OnProgress, Progress
from shardkv.topology.documents import SHARD_ID_COUNTER
from shardkv.topology.view import Topology

VERSIONS_WARNING = (
    "The bucket of {} keeps versions, and `follow` adds one to ends/all at each moment, and to its lock every ten "
    "seconds. Some servers, such as MinIO, get slower with each. Pass --rotate-ends, and let "
    "a lifecycle rule expire noncurrent versions."
)


class SeriesEndTracker:
    """Requires: the lock of `follow`."""

    def __init__(self, context: WriterContext, on_progress: OnProgress) -> None:
        self._context = context
        self._on_progress = on_progress
        self._writer = EndsWriter(context.objects, rotates=context.rotates_ends)
        self.ends: dict[str, SeriesEnd] = {}
        """By series."""
        self._data_at: dict[str, float | None] = {}
        """By series: when the data of its last barrier was current, on the monotonic clock. None: unknown."""
        self._has_written = False

    def note(self, end: SeriesEnd, data_at: float | None) -> None:
        self.ends[end.stored.series] = end
        self._data_at[end.stored.series] = data_at

    def keep_only(self, series: Collection[str], backups: Collection[str]) -> None:
        """Forget the ends that have neither one of these series, nor one of these backups."""
        self.ends = {name: end for name, end in self.ends.items() if name in series or end.backup in backups}
        self._data_at = {name: at for name, at in self._data_at.items() if name in self.ends}

    def write(self) -> None:
        """Raises StorageError."""
        context = self._context
        context.check_lock()
        self._writer.write([end.aged(self._data_at.get(name), time.monotonic()) for name, end in self.ends.items()])
        is_first, self._has_written = not self._has_written, True
        if is_first and not context.rotates_ends and context.objects.keeps_versions():
            self._on_progress(Progress("following", warning=VERSIONS_WARNING.format(context.objects.location)))

    def write_undone(self, series: Collection[str]) -> None:
        """Record that the cluster lacks what these series have stored (F18). Raises StorageError."""
        if undone := {name: replace(end, is_undone=True) for name, end in self.ends.items() if name in series}:
            self.ends |= undone
            self.write()

    def check_keyspaces(self, topology: Topology) -> None:
        """Record the series of keyspaces that the cluster has never had (F18). A drop frees no id."""
        counter = topology.counters.get(SHARD_ID_COUNTER)
        own = [name for name, end in self.ends.items() if end.cluster_id == cluster_id_of(topology)]
        unknown = [name for name in own if counter is not None and first_id_of(name) >= counter.next]
        if new := [name for name in unknown if not self.ends[name].is_undone]:
            warning = "The cluster has another history now: it was put back to before a keyspace that is stored here."
            self._on_progress(Progress("following", warning=warning))
            self.write_undone(new)
