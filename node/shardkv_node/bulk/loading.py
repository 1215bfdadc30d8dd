"""`bulk_load`: checks the cluster, runs the tasks of a `Build`, and lets the cluster restore the result.

Invariant: the keyspace changes only in the swap of that restore. What can be refused in advance is refused before the
first task.
"""

import os
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec

from shardkv.backup.location.key_file import PlainLocation
from shardkv.backup.restoring.diff_restore import wait_usable
from shardkv.backup.results import Progress, Restored
from shardkv.base.names import check_name
from shardkv.base.sizing import FIRST_SHARDS
from shardkv.base.units import TTL_MS_MAX, size_text
from shardkv.control.planning.placement import check_replicas
from shardkv.control.state.keyspaces import active_nodes
from shardkv.errors import InvalidArgument
from shardkv.importing.blocks import RowColumns
from shardkv.importing.layer_guard import repair_imported
from shardkv.importing.loop import run_parts
from shardkv.importing.parts import InputPart, RowRules
from shardkv.importing.reader import ImportBatch, ReadOptions
from shardkv.importing.retry_policy import ImportRetryPolicy
from shardkv.importing.sources import BUILD_SUFFIX, ImportInput, open_source
from shardkv.importing.tasks import ImportMeter, ImportProgress, Note, TaskMap, run_tasks
from shardkv.limits import SHARDS_MAX, Limits
from shardkv.public import public
from shardkv.topology.documents import Partition
from shardkv.topology.view import Topology
from shardkv.write_batch import Text, pack_text
from shardkv_node.bulk.build import MEMORY_BYTES, Build, ShardReceipt, describe_repeats
from shardkv_node.bulk.failures import naming_the_disk, way_out
from shardkv_node.bulk.shape import shard_count
lazy from shardkv.admin import Admin


@public("shardkv_node.bulk")
class BulkLoaded(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `bulk_load`."""

    keyspace: str
    imported: int
    """The rows of the input that had not expired, including the `repeated` ones."""
    expired: int
    """Rows that were skipped because their expiry had passed."""
    repeated: int
    """Rows that replaced an earlier one with the same key."""
    shards: int
    replicas: int
    bytes: int
    """The size of one copy of the tables."""
    notes: list[str]
    """Warnings, and what was skipped."""
    deleted_rows_may_return: bool = False
    """Whether the input is inside a table of Iceberg, Delta Lake or Hudi."""


@dataclass(frozen=True)
class _Destination:
    """The keyspace that a load will create."""

    topology: Topology
    name: str
    partition: Partition
    replicas: int
    shards_min: int
    is_fixed: bool
    """Whether the caller has chosen the shards."""
    split_at: list[bytes]

    def shards_for(self, size: int) -> int:
        nodes = len(active_nodes(self.topology))
        needed = shard_count(
            size, self.topology.settings, nodes=nodes, replicas=self.replicas, partition=self.partition
        )
        return self.shards_min if self.is_fixed else max(self.shards_min, needed)


def bulk_load(
    admin: Admin,
    source: Any,
    keyspace: str,
    *,
    build_dir: str | os.PathLike[str] = ".",
    replace: bool = False,
    partition: Partition | None = None,
    shards: int | None = None,
    split_at: Sequence[Text] = (),
    replicas: int | None = None,
    last_wins: bool = False,
    resume: bool = False,
    memory_bytes: int = MEMORY_BYTES,
    map: TaskMap | None = None,
    on_progress: Callable[[ImportProgress], object] | None = None,
    **options: Any,
) -> BulkLoaded:
    """Build the tables of a keyspace outside the cluster, and put it in place all at once, like `import --bulk`.

    `source`: what `import_files` or `write_arrow` takes. `map` and `options`, such as `key` and `ttl`: as for
    `import_files`. The workers need no login, but must share `build_dir`. Each keeps `memory_bytes` of rows in memory.

    `replace`: delete all rows, tables and queues of the keyspace, also those written during the load. Without it, the
    keyspace must be new or empty. `partition` and `replicas` default to those of the existing keyspace. The `shards`
    and the keys to `split_at` default to what suits the data.

    Raises InvalidArgument for a bad row, and for a repeated key unless `last_wins`. After an error, `resume` continues
    a load of files.
    """
    name = check_name(keyspace, "keyspace")
    meter = ImportMeter(on_progress)
    retrying = ImportRetryPolicy(meter.note).call
    cluster = admin._for_backup(0, None)
    split_keys = [pack_text(key, "key") for key in split_at]
    wanted = _destination(retrying(cluster.topology), name, partition, shards, split_keys, replicas)
    limits = retrying(lambda: cluster.connection.query("backup_view", Limits, field="limits"))
    rules = RowRules(ReadOptions(**options), limits)
    build = _new_build(build_dir, wanted, rules, memory_bytes)
    unfinished = _unfinished(build, resume=resume)
    if not replace and unfinished is None:  # a resumed load may find its own rows, which the restore can tell
        retrying(lambda: _check_empty(admin, wanted.topology, name))
    if replace and (warning := _change_of_kind(wanted)):
        meter.note(warning)
    found = open_source(source, rules, map, meter, resume=resume)
    with naming_the_disk(build):
        build = unfinished or build.create()
    with way_out(admin, build, can_resume=found.can_resume), naming_the_disk(build):
        expired, owners, built = _run(build, found, rules, wanted, meter)
        build.finish(wanted.shards_min, last_wins=last_wins)
        _check_rows(build, built, rules.options.ttl, meter)
        meter.start("copying", sum(shard.saved.size for shard in built))
        report = partial(_report_restore, meter, wanted.topology.settings.refill_bytes_s)
        restored = admin.restore_backup(
            PlainLocation(build.directory),
            build.backup_id,
            keyspace=build.keyspace,
            replace=replace,
            replicas=replicas,
            on_progress=report,
        )
    loaded = _conclude(build, found, built, expired, restored, meter)
    if owners:
        with admin._backup_client(name) as db:
            wait_usable(db, cluster.timeout_s)
            repair_imported(db, owners, meter)
    return loaded


def _new_build(build_dir: str | os.PathLike[str], wanted: _Destination, rules: RowRules, memory_bytes: int) -> Build:
    if memory_bytes < 1024:
        raise InvalidArgument(f"memory_bytes must be at least 1024, got {memory_bytes}.")
    return Build(
        directory=os.path.abspath(os.path.join(build_dir, wanted.name + BUILD_SUFFIX)),
        keyspace=wanted.name,
        partition=wanted.partition,
        limits=rules.limits,
        memory_bytes=memory_bytes,
        options=repr((rules.options.deciding(), wanted.shards_min if wanted.is_fixed else None, wanted.split_at)),
    )


def _change_of_kind(wanted: _Destination) -> str:
    """Return the warning for a load that changes the kind of partition; empty for any other."""
    old = wanted.topology.keyspaces.get(wanted.name)
    if old is None or old.partition == wanted.partition:
        return ""
    batches = (
        "A {tag} no longer keeps a batch in one shard, so such batches may be slower."
        if wanted.partition == "range"
        else "Adjacent keys no longer share a shard, so their batches are slower, and logs need a {tag}."
    )
    return (
        f"Warning: keyspace {wanted.name} changes from {old.partition} to {wanted.partition}. Writes since the export "
        f"are lost, versions change, and watches expire. {batches}"
    )


def _check_rows(build: Build, built: list[ShardReceipt], ttl: float | None, meter: ImportMeter) -> None:
    if ttl and build.planned_ms / 1000 + ttl <= time.time():  # B2, as in a late resume
        raise InvalidArgument(
            "The TTL has passed since the load was started, so its rows have expired.",
            hint="Start the load again, with a --ttl that outlasts it.",
            detail={"start_over": True},
        )
    if repeats := describe_repeats(built):
        meter.note(f"{repeats} The last row of each key was kept.")


def _conclude(
    build: Build, found: ImportInput, built: list[ShardReceipt], expired: int, restored: Restored, meter: ImportMeter
) -> BulkLoaded:
    """Delete a build that is in place, and return the result."""
    for remedy in restored.remedies:
        meter.note(f"Warning: {remedy.text}")
    try:
        build.delete()
    except OSError as error:
        meter.note(f"Warning: cannot delete {build.directory}, which is no longer needed: {error.strerror}.")
    return BulkLoaded(
        keyspace=build.keyspace,
        imported=sum(shard.rows + shard.repeated for shard in built),
        expired=expired,
        repeated=sum(shard.repeated for shard in built),
        shards=len(built),
        replicas=restored.keyspaces[0].replicas,
        bytes=restored.keyspaces[0].bytes,
        notes=meter.notes,
        deleted_rows_may_return=found.is_in_table,
    )


def _destination(
    topology: Topology,
    name: str,
    partition: Partition | None,
    shards: int | None,
    split_at: list[bytes],
    replicas: int | None,
) -> _Destination:
    if not topology.role.is_writable:  # before the build, which may take hours
        raise topology.role.refusal()
    if partition not in (None, "hash", "range"):
        raise InvalidArgument(f'The partition must be "hash" or "range", got {partition!r}.')
    if split_at and (partition == "hash" or shards is not None):
        raise InvalidArgument(
            "Split keys decide the shards of a range keyspace.", hint="Omit --shards and --partition."
        )
    if split_at:
        partition = "range"
        shards = len(split_at) + 1
    if shards is not None and not 1 <= shards <= SHARDS_MAX:
        raise InvalidArgument(f"A keyspace can have 1 to {SHARDS_MAX:,} shards, not {shards:,}.")
    old = topology.keyspace_documents[name] if name in topology.keyspaces else None
    if replicas is None and old is not None:
        replicas = old.replicas
    check_replicas(topology, 1 if replicas is None else replicas, len(active_nodes(topology)))
    partition = partition or (old.partition if old else "hash")
    old_shards = old.shards if old is not None and old.partition == partition else 0
    return _Destination(
        topology,
        name,
        partition=partition,
        replicas=replicas or (topology.cluster.replicas if topology.cluster else 1),
        shards_min=shards or old_shards or FIRST_SHARDS[partition],
        is_fixed=shards is not None,
        split_at=split_at,
    )


def _check_empty(admin: Admin, topology: Topology, name: str) -> None:
    if name in topology.keyspaces:
        with admin._backup_client(name) as db:
            if list(db.scan(keys_only=True, limit=1)):
                hint = "Pass --replace to delete its data, or load into a new --keyspace. To add rows, omit --bulk."
                raise InvalidArgument(f"Keyspace {name!r} has data.", hint=hint)


def _unfinished(build: Build, *, resume: bool) -> Build | None:
    """Return the earlier build that this one continues, if there is one."""
    if not os.path.lexists(build.directory):
        return None
    start_over = "To start over, delete that folder."
    if not resume:
        hint = f"If that load has stopped, pass --resume to continue it. {start_over}"
        raise InvalidArgument(f"{build.directory} holds an unfinished load.", hint=hint)
    with naming_the_disk(build):
        earlier = Build.open(build.directory)
    fixed = ("keyspace", "partition", "options", "release")
    if earlier is None or any(getattr(earlier, name) != getattr(build, name) for name in fixed):
        problem = f"{build.directory} holds no load with these options and this version of shardkv."
        raise InvalidArgument(problem, hint=f"Pass the options of the first run. {start_over}")
    return msgspec.structs.replace(earlier, memory_bytes=build.memory_bytes, limits=build.limits)


def _run(
    build: Build, found: ImportInput, rules: RowRules, wanted: _Destination, meter: ImportMeter
) -> tuple[int, set[bytes], list[ShardReceipt]]:
    """Run all tasks. Return the number of expired rows, the `owners` of all parts, and the shards."""
    owners: set[bytes] = set()
    size = expired = 0
    meter.start("reading", sum(part.size for part in found.parts))
    destination = partial(_write_part, build, rules.options.ttl)
    for _, (part_expired, part_size, part_owners) in run_parts(found.parts, rules, destination, found.map, meter):
        size += part_size
        expired += part_expired
        owners |= part_owners
    parts = [part.id for part in found.parts]
    layout = build.lay_out(parts, wanted.shards_for(size), wanted.split_at, cuts_tags=wanted.is_fixed)

    meter.start("dividing", size)
    for number, _ in run_tasks(found.map, build.divide, range(len(layout.groups))):
        meter.advance(sum(spill.size for spill in layout.groups[number]))

    meter.start("sorting", size)
    built = []
    for _, shard in run_tasks(found.map, build.build_shard, range(len(layout.starts))):
        built.append(shard)
        meter.advance(size * (shard.rows + shard.repeated) // layout.rows)
    return expired, owners, built


def _write_part(
    build: Build, ttl: float | None, part: InputPart, batches: Iterator[ImportBatch], warn: Note
) -> tuple[int, int, set[bytes]]:
    """The `Destination` of a load. Return the number of expired rows, and the bytes and `owners` of the others."""
    default = build.planned_ms + max(1, round(ttl * 1000)) if ttl else 0
    latest = build.planned_ms + TTL_MS_MAX

    def columns() -> Iterator[RowColumns]:
        for batch in batches:
            expiries = batch.expiries
            if default or any(expiries):
                expiries = [min(expiry, latest) or default for expiry in expiries]
            yield RowColumns(batch.keys, batch.values, expiries)

    receipt = build.write_part(part.id, columns())
    return receipt.expired, sum(spill.size for spill in receipt.spills), receipt.owners


def _report_restore(meter: ImportMeter, refill_bytes_s: int, progress: Progress) -> None:
    if progress.warning.startswith("Interrupted."):  # it is advice for `backup restore`; `way_out` has ours
        return
    if progress.warning:
        meter.note(f"Warning: {progress.warning}")
    elif progress.problem:
        meter.note(f"Retrying: {progress.problem}")
    elif progress.phase == "copying":
        meter.start("copying", progress.total, progress.done)
    elif progress.phase == "replicating":
        if refill_bytes_s:
            meter.note(
                f"Beside other data, replicas fill at up to {size_text(refill_bytes_s)}/s. If disks and network allow "
                "more, raise refill_bytes_s with `shardkv cluster settings`."
            )
        meter.start("replicating", progress.bytes_total, progress.bytes_done)
