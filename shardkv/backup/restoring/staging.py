"""`Stagings`: fills temporary keyspaces, and swaps them in. shardkv/control/commands/restore.py has the transactions.

Invariants: no keyspace is replaced before all are uploaded and replicated. Each step follows
from the topology, so a second run continues the first.
"""

import os
import time
from collections.abc import Iterator, Sequence

from shardkv.backup.cluster import PAUSE_MAX_S, PAUSE_MIN_S, RETRIED
from shardkv.backup.restoring import swap_checks
from shardkv.backup.restoring.disk_space import StagedShard, check_disk_space
from shardkv.backup.restoring.refill_meter import RefillMeter
from shardkv.backup.restoring.targets import OpenChoice, RestoreTarget
from shardkv.backup.restoring.upload import Uploader, is_installed
from shardkv.backup.results import Progress
from shardkv.control.commands.losses import all_losses
from shardkv.control.commands.restore import AT_ONCE_MAX, loading, shards_of, stagings
from shardkv.control.jobs.replica_count import is_complete
from shardkv.errors import DeadlineExceeded, DiskFull, InvalidArgument, OutcomeUnknown, ShardKVError, ShardUnavailable
from shardkv.topology.documents import SHARDS, ShardDocument
from shardkv.topology.remedies import Step, refusal
from shardkv.topology.view import Topology
from shardkv.wire.frames import encode
from shardkv.wire.messages import ADMIN_BYTES_MAX

REFILL_BYTES_S_MIN = 4_000_000
DROP_WAIT_S = 3.0
"""How long to wait for a drop after a loss. It ends only once every node has answered, and one is usually absent."""


class Stagings:
    def __init__(self, source: OpenChoice) -> None:
        self.source, self.cluster, self.request = source, source.cluster, source.request
        self.swapped: list[str] = []
        """The stagings whose swap was requested."""

    def install(self, topology: Topology, targets: list[RestoreTarget], term_min: int) -> set[str]:
        """Fill the stagings, and swap them in. Return the primaries of the shards that they replace."""
        for target in targets:
            self._stage(topology, target)
        self._check_disk_space(targets)
        self.cluster.retrying(lambda: self._upload(targets), self.source.report)
        while True:
            self._wait_replicated(targets)
            try:
                return self._swap(targets, term_min)
            except ShardUnavailable:
                if not self._can_upload_again(targets):
                    raise

    def check_replaceable(self, topology: Topology, targets: list[RestoreTarget]) -> None:
        request = self.request
        needs_state = (
            self.source.choice.backup is None and request.id is None and request.at is None and not request.lost
        )
        option = "--replace with --at or --id (`--at latest` is the newest state)" if needs_state else "--replace"
        hint = f"Pass {option} to delete its data, or restore under another name with --keyspace and --as."
        for name in [each.name for each in targets if each.name in topology.keyspaces and not self.request.replace]:
            try:
                if self.source.keyspaces.has_keys(name):
                    raise InvalidArgument(f"Keyspace {name!r} has data.", hint=hint)
            except RETRIED as error:
                raise InvalidArgument(f"Keyspace {name!r} may have data. {error.message}", hint=hint) from error

    def _stage(self, topology: Topology, target: RestoreTarget) -> None:
        """Find or create the staging keyspace, and place its shards, the largest first."""
        saved = target.saved
        for keyspace, restoring in stagings(topology):
            is_same = (restoring.target, restoring.source) == (target.name, target.source)
            if is_same and restoring.phase == "loading" and keyspace.replicas == target.replicas:
                target.staging, target.is_resumed = keyspace.name, True
        if not target.staging:
            target.staging = f"restore-{os.urandom(4).hex()}"
            self.cluster.change(
                "restore_begin",
                staging=target.staging,
                target=target.name,
                source=target.source,
                partition=saved.partition,
                shards=saved.initial_shards,
                replicas=target.replicas,
                term=self.source.manifest.term,
            )
        bounds = [(shard.start, shard.stop) for shard in sorted(saved.shards, key=lambda each: -each.size)]
        for batch in batches(bounds):
            self.cluster.change("restore_place", staging=target.staging, bounds=batch)

    def _check_disk_space(self, targets: list[RestoreTarget]) -> None:
        """Only the placed shards show which disk gets how much. A refusal drops the stagings that are still empty."""
        topology, shards = self._topology(targets), []
        for target in targets:
            saved = {shard.start: shard for shard in target.saved.shards}
            for shard in shards_of(topology, target.staging):
                needs_upload = shard.awaits_upload
                if needs_upload and target.is_resumed:
                    needs_upload = not is_installed(self.cluster, topology, shard.id, saved[shard.start])
                shards.append(StagedShard(shard, saved[shard.start], target.replicas, needs_upload))
        try:
            check_disk_space(self.cluster, self.source.repository, topology, shards, only_warns=self.request.try_anyway)
        except DiskFull:
            self.drop([target.staging for target in targets if not target.is_resumed])
            raise

    def _topology(self, targets: list[RestoreTarget]) -> Topology:
        """Return the current topology. Raises InvalidArgument if it lacks a staging."""
        topology = self.cluster.topology()
        for target in targets:
            loading(topology, target.staging)
        return topology

    def _upload(self, targets: list[RestoreTarget]) -> None:
        topology = self._topology(targets)
        saved = {(target.staging, shard.start): shard for target in targets for shard in target.saved.shards}
        due = {t.staging: [shard for shard in shards_of(topology, t.staging) if shard.awaits_upload] for t in targets}
        uploads = {shard.id: saved[staging, shard.start] for staging, shards in due.items() for shard in shards}
        Uploader(self.cluster, self.source.repository, topology, self._start_replicas).run(uploads)

    def _start_replicas(self, installed: list[ShardDocument]) -> None:
        for staging in sorted({shard.keyspace for shard in installed}):
            for batch in batches([(shard.id, shard.node) for shard in installed if shard.keyspace == staging]):
                self.cluster.change("restore_loaded", staging=staging, shards=batch)

    def _wait_replicated(self, targets: list[RestoreTarget]) -> None:
        """Wait until all replicas are in sync, for as long as their number grows. Upload lost shards again."""
        largest = max((shard.size for target in targets for shard in target.saved.shards), default=0)
        sizes = {(target.staging, shard.start): shard.size for target in targets for shard in target.saved.shards}
        meter = RefillMeter(self.cluster)
        started, most, end = time.monotonic(), -1, 0.0
        while True:
            topology = self._topology(targets)
            shards = [(shard, each.replicas) for each in targets for shard in shards_of(topology, each.staging)]
            behind = [shard for shard, replicas in shards if not is_complete(shard, replicas)]
            if any(shard.awaits_upload for shard, _ in shards):
                self.cluster.retrying(lambda: self._upload(targets), self.source.report)
                most = -1
                continue
            if not behind:
                return
            sized = [(shard, replicas, sizes[shard.keyspace, shard.start]) for shard, replicas in shards]
            self.cluster.on_progress(meter.measure(topology, sized))
            if (copies := sum(len(shard.isr) for shard, _ in shards)) > most:
                rate = min(topology.settings.refill_bytes_s / 4 or REFILL_BYTES_S_MIN, REFILL_BYTES_S_MIN)
                most, end = copies, time.monotonic() + self.cluster.timeout_s + largest / rate
            elif time.monotonic() > end:
                raise refusal(
                    DeadlineExceeded,
                    f"{len(behind)} of {len(shards)} restored shards do not get their replicas. Nothing was replaced.",
                    ("See `shardkv cluster status`, then ", Step("restore"), " again. If a node is lost, first "),
                    (Step("drop_keyspace", keyspace=behind[0].keyspace), "."),
                )
            time.sleep(min(PAUSE_MAX_S, PAUSE_MIN_S + (time.monotonic() - started) / 20))

    def _can_upload_again(self, targets: list[RestoreTarget]) -> bool:
        """Return whether no staging was swapped yet, and the controller has placed a lost shard of one elsewhere."""
        topology = self.cluster.topology()
        phases = {keyspace.name: restoring.phase for keyspace, restoring in stagings(topology)}
        if any(phases.get(target.staging) != "loading" for target in targets):
            return False
        return any(shard.awaits_upload for target in targets for shard in shards_of(topology, target.staging))

    def _swap(self, targets: list[RestoreTarget], term_min: int) -> set[str]:
        """Swap the stagings in. Return the primaries of the shards that they replace."""
        for target in targets:  # this waits for their nodes, so it must precede the last look for data
            try:
                self.cluster.change("restore_swap", staging=target.staging, term_min=term_min, only_check=True)
            except OutcomeUnknown as error:  # a check has no outcome: its last attempt has merely had no time
                raise ShardUnavailable(f"Keyspace {target.name!r} is not ready for its swap.") from error
        topology, term = self._topology(targets), 0
        owners = swap_checks.owners_of(topology, [target.name for target in targets])
        keys = [f"{SHARDS}{shard.id}" for target in targets for shard in shards_of(topology, target.staging)]
        revision = max(map(topology.revision_of, keys), default=0)
        self.cluster.retrying(
            lambda: swap_checks.check_following(self.cluster, topology, owners, revision), self.source.report
        )
        self.check_replaceable(topology, targets[1:])
        for target in targets:
            self.check_replaceable(topology, [target])
            self.swapped.append(target.staging)
            term = self.cluster.change("restore_swap", staging=target.staging, term_min=term_min, term=term)["term"]
        return owners

    def drop(self, temporary: list[str]) -> None:
        with self.cluster.limit.lifted():
            self._drop(temporary)

    def _drop(self, temporary: list[str]) -> None:
        for name in filter(None, temporary):
            try:
                topology = self.cluster.topology()
                document = topology.keyspace_documents.get(name)
                if document is not None and not document.dropped:
                    wait_s = min(
                        DROP_WAIT_S if all_losses(topology) else self.cluster.limit.left_s(), self.cluster.timeout_s
                    )
                    self.source.keyspaces.drop(name, timeout=wait_s)
            except DeadlineExceeded:  # the cluster continues to delete it
                pass
            except ShardKVError as error:
                warning = f"{error.message} If the temporary keyspace {name} remains, drop it."
                self.cluster.on_progress(Progress("comparing", warning=warning))


def batches[T](items: Sequence[T]) -> Iterator[Sequence[T]]:
    """Split the items into lists that fit into an admin request."""
    while items:
        count = AT_ONCE_MAX
        while count > 1 and len(encode(items[:count])) > ADMIN_BYTES_MAX // 5:
            count //= 2
        yield items[:count]
        items = items[count:]
