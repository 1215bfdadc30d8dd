"""`Reconciler`: brings the node in line with each new topology, by the steps that `required_steps()` returns.

Invariants: for each topology, the node first stops serving shards that it may no longer serve; then it carries out the
other steps in order, each durable before the next; then it starts to serve new shards. It does nothing until a view
contains its current incarnation, and ignores a metadata store that is behind the revision it has already acted on. It
handles one view at a time, and yields to the event loop every few milliseconds.
"""

import asyncio
import logging
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import batched
from time import monotonic

from msgspec.structs import replace

from shardkv.control.shards.node_report import ChangeReport, TabletReport
from shardkv.control.shards.node_steps import (
    AbortChange,
    Adopt,
    Create,
    Drop,
    JoinChange,
    KeepReplica,
    ReportMissing,
    ReportOrphan,
    Salvage,
    Serve,
    Step,
    Unfence,
    is_frozen,
    parse_label,
    required_steps,
    takes_part,
)
from shardkv.errors import DiskFull, StorageError
from shardkv.topology.documents import ShardDocument
from shardkv.topology.history import ends_eviction, history_of, rebuilds
from shardkv.topology.view import Topology
from shardkv.transport.loop import Tasks, until_first
from shardkv.transport.serving.server import reply_with
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.frames import Call
from shardkv_node.replication.links import peer_name
from shardkv_node.replication.replication import Replication
from shardkv_node.runtime.failpoints import failpoint
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.shard_changes.change_task import ChangeTask, SplitMergeTask
from shardkv_node.shard_changes.replica_changes import (
    ChangeReady,
    ChangeStep,
    ReplicaChange,
    ReplicaMove,
    ReplicaSplitMerge,
)
from shardkv_node.shard_changes.salvage import Salvager
from shardkv_node.shard_changes.sweeper import Sweeper
from shardkv_node.shard_changes.tablet_index import TabletIndex, tablet_report
from shardkv_node.shard_changes.topology_diff import TopologyDiff, diff_topology, full_diff
from shardkv_node.state_files import TopologyFile

log = logging.getLogger(__name__)

SLICE_S = 0.002
"""Steps run for about this long before the event loop gets a turn."""
BATCH_TABLETS_MAX = 256
"""Tablets created or dropped in one call of the store."""
SAVE_INTERVAL_S = 1.0
DISK_FULL_RETRY_S = 1.0


class Reconciler:
    """The reconcile loop of one node: keep `run` running."""

    def __init__(self, context: NodeContext, replication: Replication) -> None:
        self._replication = replication
        self._answering = Tasks()
        self._context = context
        self._node = context.me().name
        self._tasks: dict[str, ChangeTask] = {}
        """Running change tasks, by change id."""
        self._tablet_index = TabletIndex()
        self._acting_on: Topology | None = None
        """The view that is being carried out, or else the last one."""
        self._carried_out: Topology | None = None
        self.saved_at_start = Topology()
        self._finished = asyncio.Event()
        """Set, and then replaced, when a view has been carried out."""
        self._file = TopologyFile(os.path.dirname(context.incoming), context.vfs)
        """The topology on disk, from which a lost metadata store can be rebuilt."""
        self._saving = asyncio.Lock()
        self._save_due = asyncio.Event()
        self._sweeper = Sweeper(context, self._drop)
        self._salvager = Salvager(context, replication, context.views.repeat)
        self.orphaned: dict[int, str] = {}
        """Shards with a tablet that is neither served nor safe to drop, and why. Without staging tablets."""
        self.missing: dict[int, str] = {}
        """Shards that this node owns but has no data for, and why."""
        self._slice_started = 0.0

    # Views

    async def run(self) -> None:
        """Carry out each new view until cancelled. Raises StorageError."""
        await self._context.in_thread(partial(self._context.vfs.remove_tree, self._context.incoming))
        await until_first(self._follow_views(), self._sweeper.run(), self._salvager.run(), self._save_regularly())

    async def _follow_views(self) -> None:
        views = self._context.views
        while True:
            topology, complete_revision = views.newest, views.complete_revision
            if self._may_act_on(topology):
                try:
                    async with self._context.changing_tablets:
                        await self._carry_out(topology, complete_revision)
                except DiskFull as error:
                    log.warning("steps_postponed reason=%r", error.message)
                    self._abort_new_moves(topology, error)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(DISK_FULL_RETRY_S):
                            await views.wait_newer()
                    continue
            if topology is views.newest:
                await views.wait_newer()

    def _abort_new_moves(self, topology: Topology, error: DiskFull) -> None:
        """A move starts an epoch that this node cannot serve without writing. It can serve the one after the abort."""
        for shard in topology.shards.changing.values():
            if (
                shard.change
                and shard.change.leaving
                and shard.change.id not in self._tasks
                and takes_part(shard, self._node)
            ):
                problem = f"Node {self._node} could not start to move shard {shard.id}: {error.message}"
                self._context.resolver.abort(shard.id, shard.change.id, problem)

    async def wait_carried_out(self, revision: int) -> None:
        """Wait until this node has carried out a view of `revision` or later."""
        while self._context.ownership.revision < revision:
            await self._finished.wait()

    @property
    def carried_out(self) -> Topology:
        """The last view that was carried out."""
        return self._carried_out or Topology()

    async def wait_saved(self, revision: int) -> None:
        """Wait until such a view is also on disk, as it must be before a tablet is created. Raises StorageError."""
        await self.wait_carried_out(revision)
        await self._save()

    async def close(self) -> None:
        """Stop all change tasks. After its next start, the node resumes or aborts their changes."""
        for task in list(self._tasks.values()):
            await task.stop()
        self._answering.cancel()
        await self._context.resolver.close()
        with suppress(StorageError, TimeoutError):  # `meta rebuild` must find the users of the last second, too
            async with asyncio.timeout(SAVE_INTERVAL_S):
                await self._save()
        self._context.threads.shutdown(wait=False, cancel_futures=True)

    def _may_act_on(self, topology: Topology) -> bool:
        me, known = self._context.me(), topology.nodes.get(self._node)
        if known is None or known.incarnation != me.incarnation or topology is self._carried_out:
            return False
        if topology.revision < self._context.fences.revision:
            log.warning("metadata_outdated revision=%d seen=%d", topology.revision, self._context.fences.revision)
            return False
        return True

    async def _save_regularly(self) -> None:
        """Write the revision and the topology to disk every SAVE_INTERVAL_S, if they have changed.

        A new epoch of a replica is written at once: a log that is ahead of the saved epoch leaves a rebuild in doubt.
        """
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(SAVE_INTERVAL_S):
                    await self._save_due.wait()
            self._save_due.clear()
            try:
                await self._save()
                await self._context.fences.save()
            except StorageError as error:
                log.warning("revision_not_saved reason=%r", error.message)

    async def _save(self) -> None:
        """Write the view that the node acts on to disk, unless it is already there. Raises StorageError."""
        async with self._saving:
            topology = self._acting_on
            if topology is not None and topology.cluster is not None and topology is not self._file.saved:
                await self._context.in_thread(partial(self._file.save, topology))

    # Steps

    async def _carry_out(self, topology: Topology, complete_revision: int) -> None:
        """`complete_revision`: up to which the view has every transaction. A predicted view may lack later ones."""
        self._slice_started = monotonic()
        diff = self._diff_topology(topology)
        steps = required_steps(
            self._node,
            self._context.me().incarnation,
            diff.topology,
            diff.labels,
            self._context.fences.all,
            revision_seen=self._context.fences.revision,
        )
        if steps is None:
            return
        self._acting_on = topology
        self._context.fences.note_revision(topology.revision)
        self._stop_serving(diff, [step for step in steps if isinstance(step, Serve)])
        joined = {step.change.id: step for step in steps if isinstance(step, JoinChange)}
        await self._stop_tasks_except(joined)
        changes_tablets = any(isinstance(step, Create | Adopt | Salvage | Drop | Unfence) for step in steps)
        must_save = changes_tablets or ends_eviction(self._carried_out or topology, topology)  # Z3 of ../sizes/
        must_save |= (self._carried_out or Topology()).role != topology.role  # a rebuild must find it
        must_save |= self._ends_repartition(diff)
        if must_save or self._joins_rewrite(joined.values()) or self._has_new_replicas(diff):
            await self._save()
        elif self._has_new_epochs(diff) or self._is_newly_rebuilt(topology):
            self._save_due.set()
        self._sweeper.follow(topology, (step for step in steps if isinstance(step, Drop) and step.awaits))
        self._replication.follow(_without_doubts(topology), diff.shards if diff.shards is not None else topology.shards)
        await self._change_tablets(steps)
        self._note_reports(diff, steps)
        self._salvager.follow(step for step in steps if isinstance(step, Salvage))
        for step in steps:
            if isinstance(step, AbortChange):
                self._context.resolver.abort(step.shard, step.change, step.problem)
        tablets = self._tablets
        replicas = {step.shard: tablets.number_of(step.label) for step in steps if isinstance(step, KeepReplica)}
        await self._replication.attach(replicas, self.missing)
        await self._serve(await self._bypass_log(topology, [step for step in steps if isinstance(step, Serve)]))
        self._context.ownership.settle(joined)
        self._start_or_update_tasks(topology, joined.values())
        self._carried_out, self._context.ownership.revision = topology, complete_revision
        finished, self._finished = self._finished, asyncio.Event()
        finished.set()

    def _diff_topology(self, topology: Topology) -> TopologyDiff:
        if self._carried_out is None:
            return full_diff(topology, self._context.store.tablets.labels.values())
        fences, reported = self._context.fences.all, [*self.kept, *self.missing, *self._salvager.steps]
        return diff_topology(topology, self._carried_out, self._node, self._tablets, fences, reported)

    @property
    def _tablets(self) -> TabletIndex:
        return self._tablet_index.update(self._context.store.tablets.labels)

    def _stop_serving(self, diff: TopologyDiff, serves: Sequence[Serve]) -> None:
        ownership, topology = self._context.ownership, diff.topology
        to_serve = {step.shard: step for step in serves}
        ids = ownership.shards.keys() if diff.shards is None else diff.shards
        fenced = {fence.shard: fence for fence in sorted(self._context.fences.all)}  # the newest fence of each shard
        doubted = self._carried_out.shards.in_doubt if self._carried_out is not None else {}
        for shard in [*ids, *(topology.shards if diff.shards is None else ())]:
            document, step = topology.shards.get(shard), to_serve.get(shard)
            if step is not None:
                if ownership.epoch_of(shard) not in (None, step.epoch):
                    ownership.stop(shard)
            elif document is not None and is_frozen(document):
                ownership.lose(
                    shard, f"Shard {shard} is in doubt since the metadata was rebuilt: see `shardkv cluster status`."
                )
            elif document is not None and document.replicated and not document.dropped:
                if shard in doubted:
                    ownership.stop(shard)
                continue  # its primary decides
            elif document is None or document.node != self._node:
                ownership.stop(shard)
            elif shard in fenced and fenced[shard].epoch >= document.epoch:
                ownership.fence(shard, fenced[shard].epoch)
            else:
                ownership.refuse(shard, f"Node {self._node} is not ready to serve shard {shard}.")

    async def _stop_tasks_except(self, joined: dict[str, JoinChange]) -> None:
        for change in [change for change in self._tasks if change not in joined]:
            task = self._tasks.pop(change)
            await task.stop()
            log.info("change_task_stopped change=%s role=%s", change, task.step.role)

    async def _change_tablets(self, steps: Sequence[Step]) -> None:
        """Create all new tablets, then adopt and drop in the order of the steps, then remove fences."""
        new_labels = [step.label for step in steps if isinstance(step, Create)]
        for first in range(0, len(new_labels), BATCH_TABLETS_MAX):
            self._context.store.tablets.create_many(new_labels[first : first + BATCH_TABLETS_MAX], waits=False)
            await self._context.manifest_synced()
        drops: list[Drop] = []
        for step in steps:
            if isinstance(step, Adopt):
                await self._drop(*drops)
                drops.clear()
                await self._adopt(step, self._tablets.number_of(step.staging))
            elif isinstance(step, Drop) and not step.awaits:
                drops.append(step)
        await self._drop(*drops)
        obsolete_fences = [step.fence for step in steps if isinstance(step, Unfence)]
        if obsolete_fences:
            failpoint("owner.unfence")
            await self._context.fences.remove(obsolete_fences)

    async def _adopt(self, step: Adopt, number: int) -> None:
        failpoint("owner.adopt")
        started = monotonic()
        adopt = partial(self._context.store.incoming.adopt_staging, number, step.label, waits=False)
        await self._context.between_groups(adopt)
        await self._context.manifest_synced()
        log.info("tablet_adopted label=%s ms=%.1f", step.label.decode(), 1000 * (monotonic() - started))
        failpoint("owner.serve")

    def _joins_rewrite(self, steps: Iterable[JoinChange]) -> bool:
        """Whether a split or merge begins. A rebuild must skip the epoch of its fence, and the ids of its children."""
        return any(step.change.children and step.change.id not in self._tasks for step in steps)

    def _ends_repartition(self, diff: TopologyDiff) -> bool:
        """K8: whether one of its shards has replaced those of another kind. A rebuild must know that it has writes."""
        before = (self._carried_out or self.saved_at_start).shards
        held = (shard for shard in diff.topology.shards.values() if shard.id in before and self._node in shard.holders)
        return any(before[shard.id].starts_empty and not shard.starts_empty for shard in held)

    def _has_new_replicas(self, diff: TopologyDiff) -> bool:
        """Whether the list of replicas of one of its shards differs from the saved one. A rebuild relies on those."""
        saved = (self._file.saved or self._carried_out or Topology()).shards  # a failed save leaves the earlier lists
        return any(
            shard.id not in saved or _replica_ids(saved[shard.id]) != _replica_ids(shard)
            for shard in diff.topology.shards.values()
            if (entry := shard.replica_on(self._node)) is not None and entry.disk
        )

    def _has_new_epochs(self, diff: TopologyDiff) -> bool:
        """Only shards that were saved with a `min_isr` above 1 count. A rebuild needs all replicas of the others."""
        saved = (self._file.saved or self._carried_out or Topology()).shards
        held = (shard for shard in diff.topology.shards.values() if shard.id in saved and self._node in shard.holders)
        return any(saved[shard.id].min_isr > 1 and saved[shard.id].epoch != shard.epoch for shard in held)

    def _is_newly_rebuilt(self, topology: Topology) -> bool:
        """The next rebuild must skip the terms of this one, even if only a node without shards is left."""
        return rebuilds(topology) != rebuilds(self._file.saved or Topology())

    async def _drop(self, *steps: Drop) -> None:
        """Many tablets share a sync: after a swap, the new shards are served only when the old ones are dropped."""
        for batch in batched(steps, BATCH_TABLETS_MAX, strict=False):
            numbers = [self._tablets.number_of(step.label) for step in batch]
            for step, number in zip(batch, numbers, strict=True):
                label = parse_label(step.label)
                is_deleted = label is not None and label.shard not in self._context.views.newest.shards
                failpoint("owner.drop" if is_deleted else "source.drop")
                log.info("tablet_dropped label=%s why=%r", step.label.decode(), step.why)
                self._replication.storage.end(number)
            await self._context.between_groups(partial(self._context.store.tablets.drop, *numbers, waits=False))
            await self._context.manifest_synced()

    def _note_reports(self, diff: TopologyDiff, steps: Iterable[Step]) -> None:
        already_logged = set(self.orphaned.values())
        self.orphaned = {shard: why for shard, why in self.orphaned.items() if not diff.covers(shard)}
        self.missing = {shard: why for shard, why in self.missing.items() if not diff.covers(shard)}
        for step in steps:
            if isinstance(step, ReportOrphan):
                if step.why not in already_logged:
                    log.warning("tablet_orphaned label=%s why=%r", step.label.decode(errors="replace"), step.why)
                label = parse_label(step.label)
                if label is not None and not label.is_staging:
                    self.orphaned[label.shard] = step.why
            elif isinstance(step, ReportMissing):
                self._report_missing(step.shard, step.why)

    def _report_missing(self, shard: int, why: str) -> None:
        self.missing[shard] = why
        replica = self._replication.core.node.replicas.get(shard)
        if replica is None or replica.document.isr == [self._node]:  # otherwise another replica takes its place
            log.error("shard_missing shard=%d why=%r", shard, why)
            self._context.ownership.lose(shard, why)

    async def _bypass_log(self, topology: Topology, serves: Sequence[Serve]) -> list[Serve]:
        """Take shards that are back to one copy off the replication log. Returns the shards that may be served."""
        tablets, chains = self._tablets, self._replication.storage.chains
        logged = {step.shard: number for step in serves if (number := tablets.number_of(step.label)) in chains}
        unlisted = {shard for shard in logged if not topology.shards[shard].replicas[0].disk}
        for shard in unlisted:
            del logged[shard]
            self._report_missing(shard, f"An earlier version of shardkv has erased the replicas of shard {shard}.")
        if logged:
            await self._replication.bypass_log([*logged.values()])
        return [step for step in serves if step.shard not in unlisted]

    async def _serve(self, serves: Sequence[Serve]) -> None:
        tablets, ownership = self._tablets, self._context.ownership
        for step in serves:
            tablet, period = tablets.number_of(step.label), ownership.period_of(step.shard)
            if period is None or (period.epoch, period.tablet) != (step.epoch, tablet):
                if self._context.committer.writes_hidden_rows(tablet):
                    await self._context.between_groups(lambda: None)  # T7
                if not self._context.fences.holds(step.shard, step.epoch):
                    ownership.serve(step.shard, step.epoch, tablet)
            await self._yield_to_loop()

    async def _yield_to_loop(self) -> None:
        """Give the event loop a turn if the current slice is over."""
        if monotonic() - self._slice_started > SLICE_S:
            await asyncio.sleep(0)
            self._slice_started = monotonic()

    # Changes

    def _start_or_update_tasks(self, topology: Topology, steps: Iterable[JoinChange]) -> None:
        for step in steps:
            task = self._tasks.get(step.change.id)
            if task is not None:
                task.update(step)
                continue
            log.info("change_started change=%s kind=%s role=%s", step.change.id, step.change.kind, step.role)
            if topology.shards[step.shards[0]].replicated:
                kind = ReplicaMove if step.change.kind == "move" else ReplicaSplitMerge
                self._tasks[step.change.id] = kind(self._context, step, self._replication)
            else:
                self._tasks[step.change.id] = SplitMergeTask(self._context, step)

    def on_change_step(self, opened: OpenRequest, call: Call) -> None:
        """Answer the primary of a change in which this node takes part."""
        sender, request = peer_name(opened.connection), ChangeStep.decode(call.payload)
        task = self._tasks.get(request.change)
        if isinstance(task, ReplicaChange) and task.step.source == sender:
            self._answering.start(reply_with(opened, task.answer(request)))
        else:
            opened.reply(ChangeReady(ready=False))

    # Reports

    @property
    def kept(self) -> set[int]:
        """Shards with a tablet that the topology does not list, and that may not be dropped yet."""
        waiting = filter(None, map(parse_label, self._sweeper.waiting))
        return {*self.orphaned, *(label.shard for label in waiting)}

    @property
    def history(self) -> int | None:
        """`history_of` the view that was carried out."""
        return None if self._carried_out is None else history_of(self._carried_out)

    def idle_tablets(self) -> list[TabletReport]:
        """Return the tablets with which a shard could continue: those in doubt, no longer listed, or called lost."""
        doubted = self._carried_out.shards.in_doubt if self._carried_out is not None else {}
        lost = (shard for shard, replica in self._replication.core.node.replicas.items() if replica.lost)
        tablets, chains, found = self._tablets, self._replication.storage.chains, []
        for name in tablets.labels_of(sorted({*doubted, *self.kept, *lost})):
            if (label := parse_label(name)) is not None:
                found.append(tablet_report(label, chains.get(tablets.number_of(name))))
        return found

    @property
    def fenced(self) -> list[int]:
        """Fenced shards: this node rejects requests for them until their epoch rises."""
        leaders = self._replication.core.node.leaders
        changing = (shard for task in self._tasks.values() for shard in task.step.shards)
        held = {shard for shard in changing if shard in leaders and leaders[shard].holds}
        return sorted(held | {fence.shard for fence in self._context.fences.all})

    def change_reports(self) -> list[ChangeReport]:
        """Return the progress of the changes that this node carries out."""
        return [report for task in self._tasks.values() if (report := task.report()) is not None]


def _without_doubts(topology: Topology) -> Topology:
    """To replication, a shard in doubt does not exist."""
    doubted = topology.shards.in_doubt
    return replace(topology, shards=topology.shards.with_changes(dict.fromkeys(doubted))) if doubted else topology


def _replica_ids(shard: ShardDocument) -> list[tuple[str, int]]:
    return [(replica.node, replica.since) for replica in shard.replicas]
