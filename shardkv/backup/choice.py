"""Chooses the backup or the moment to restore, and keeps `prune` away from it."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from shardkv.backup.cluster import Cluster
from shardkv.backup.format import Damage, Manifest
from shardkv.backup.objects import Outage
from shardkv.backup.repository import Location, Repository, open_objects
from shardkv.backup.results import OnProgress, Progress
from shardkv.backup.series import Moment, StoredChanges, Stretch
from shardkv.backup.times import format_time
from shardkv.errors import InvalidArgument, StorageError, UnsupportedFormat
from shardkv.units import counted

PERIODS_SHOWN = 10
POLL_S = 0.5


@contextmanager
def opened_backup(
    cluster: Cluster, location: Location, id: str | None, *, replaces: bool
) -> Iterator[tuple[Repository, Manifest]]:
    """Yield backup `id`, by default the newest. Raises InvalidArgument if that is probably not the one meant."""
    repository = Repository(open_objects(location, cluster.on_progress))
    chosen = repository.find(id)
    pruned = InvalidArgument(
        f"Backup {chosen} was deleted by `backup prune`.", hint="No keyspace was replaced. See `shardkv backup list`."
    )
    try:
        with repository.held(chosen) as exists:
            if not exists and repository.has_manifest(chosen):
                raise pruned
            manifest = repository.manifest(chosen)
            if id is None:
                document = cluster.topology().cluster
                cluster_id = document.cluster_id if document is not None else ""
                _check_newest(repository, manifest, cluster_id, cluster.on_progress, replaces=replaces)
            yield repository, manifest
    except Damage as error:
        if chosen in repository.finished and repository.is_pruned(chosen):  # this reader could not announce itself
            raise pruned from error
        error.hint = "No keyspace was replaced. Find an intact backup with `shardkv backup verify`, and pass its --id."
        raise
    finally:
        repository.warn_of_unmarked(cluster.on_progress)


def choose_moment(
    cluster: Cluster, location: Location, at_ms: int, shown: str, id: str | None, keyspace: str | None
) -> tuple[StoredChanges, Moment]:
    """Return the last stored moment up to a time. `shown`: that time, for messages. Raises InvalidArgument.

    Only a later moment shows which one that is, so this waits if a running `follow` is about to store it.
    """
    objects, end = open_objects(location, cluster.on_progress), time.monotonic() + cluster.timeout_s
    for attempt in itertools.count():
        now_ms, problems = time.time_ns() // 1_000_000, list[str]()
        changes, repository = StoredChanges(objects), Repository(objects)
        stretches = changes.stretches(repository, problems)
        id = None if id is None else repository.find(id)
        cluster_id = _owner(cluster, stretches) if id is None else repository.manifest(id).cluster_id
        stretches = [each for each in stretches if keyspace in (None, *each.header.cursors)]
        own = [each for each in stretches if each.header.cluster_id == cluster_id]
        for stretch in reversed(own):
            if stretch.has(at_ms) and (moment := changes.moment(repository, stretch, at_ms, id)):
                return changes, moment
        earlier = [each.marks[-1] for each in own if each.marks[-1].taken_ms < at_ms]
        last = max(earlier, key=lambda stored: stored.taken_ms, default=None)
        if last is None or not at_ms <= now_ms <= last.until_ms or time.monotonic() > end:
            break
        if not attempt:
            cluster.on_progress(Progress("preparing", notice="Waiting until `backup follow` has stored that time."))
        time.sleep(POLL_S)
    fitting = [each for each in stretches if each.has(at_ms)]
    if others := [moment for each in fitting if (moment := changes.moment(repository, each, at_ms))]:
        reason = "Only another cluster's changes" if id is None else f"Not backup {id}, but only others"
        choices = [_choice(moment.manifest, "") for moment in others]
        raise InvalidArgument(
            f"{reason} in {objects.location} reach {shown}.", hint="\n".join(["Choose one:", *choices])
        )
    periods = [
        f"  {format_time(each.marks[0].taken_ms)} to {format_time(each.marks[-1].taken_ms)}" for each in stretches
    ]
    what = "moment" if keyspace is None else f"moment of keyspace {keyspace!r}"
    hint = (
        ["These times can be restored:", *periods[-PERIODS_SHOWN:]]
        if periods
        else ["Only times at which `shardkv backup follow` ran can be restored."]
    )
    if last is not None:
        hint.append(f"For the last moment before that time, pass `--at {format_time(last.taken_ms)}`.")
    raise InvalidArgument(
        f"{objects.location} has no stored {what} at {shown}.",
        hint="\n".join([*hint, *problems[:1], "`shardkv backup list` also shows the backups, which --id restores."]),
    )


def _owner(cluster: Cluster, stretches: list[Stretch]) -> str:
    """Return the cluster whose changes are meant: the only one that has any, or else this one."""
    document, owners = cluster.topology().cluster, {stretch.header.cluster_id for stretch in stretches}
    return owners.pop() if len(owners) == 1 else document.cluster_id if document is not None else ""


def _check_newest(
    repository: Repository, newest: Manifest, cluster_id: str, on_progress: OnProgress, *, replaces: bool
) -> None:
    if newest.cluster_id == cluster_id and newest.files:
        return
    latest: dict[tuple[str, bool], Manifest] = {}  # by cluster, and by whether it has data
    for id in repository.finished:
        try:
            with suppress(Damage, UnsupportedFormat):  # neither could be restored
                manifest = repository.manifest(id)
                latest[manifest.cluster_id, bool(manifest.files)] = manifest
        except Outage:
            raise
        except StorageError as error:
            if replaces:
                error.hint = f"Nothing was changed. That backup may be the one meant. If not, pass `--id {newest.id}`."
                raise
            on_progress(Progress("preparing", warning=f"Backup {id} was not considered. {error.message}"))
    if newest.cluster_id != cluster_id and any(owner == cluster_id for owner, _ in latest):
        reason = "is another cluster's, although this cluster has its own there"
    elif not newest.files and any(has_data and owner != newest.cluster_id for owner, has_data in latest):
        reason = "is empty, while another cluster's has data"
    else:
        return
    choices = [_choice(each, cluster_id) for each in sorted(latest.values(), key=lambda each: each.id)]
    raise InvalidArgument(
        f"The newest backup in {repository.location} {reason}.",
        detail={"choices": sorted(each.id for each in latest.values())},
        hint="\n".join(["Nothing was changed. Choose one:", *choices]),
    )


def _choice(manifest: Manifest, cluster_id: str) -> str:
    owner = "this cluster" if manifest.cluster_id == cluster_id else f"cluster {manifest.cluster_id[:8]}"
    size = sum(file.size for file in manifest.files.values())
    return f"  --id {manifest.id}   {owner}, {counted(len(manifest.keyspaces), 'keyspace')}, {size:,} bytes"
