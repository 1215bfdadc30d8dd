"""Checks inside the nodes, for faults that a client would rarely notice.

- A write id is applied once: no node applies a row of it at a second version.
- A write is acknowledged only when it is applied, and its bytes are synced on the disk of every in-sync replica.
  With replicas, those are at least two.
- Those of replica_checks.py and recovered_rows.py.
"""

from shardkv.control.shards.node_steps import parse_label
from shardkv_node.engine import group_writer
from shardkv_node.engine.group_writer import GroupWriter
from shardkv_node.engine.rows.columns import expand_u64
from shardkv_node.engine.transfer import committed
from shardkv_node.engine.writes.history_rows import shifted_row
from shardkv_node.engine.writes.write_request import PlainWrites, WriteGroup
from tests.simulation.checks import replica_checks
from tests.simulation.checks.history import FORGET_WRITE_IDS
from tests.simulation.checks.recovered_rows import RecoveredRows
from tests.simulation.world import scheduler

UNIQUE_BYTES = 12
"""A shorter value may be on a disk by chance."""


class NodeChecks:
    """Checks all nodes of a cluster from now on."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._sequenced = {}
        """By key, version and value: the write id, the keyspace and the time."""
        self._applied = {}
        """By write id and key: the version, and when it was sequenced and applied."""
        self._recovered_rows = cluster.shape.durability != "always" and RecoveredRows(cluster)
        self._replicated = set()
        """The shards whose writes need two disks, whatever their documents say."""
        self._observe(cluster.topology, cluster.topology)
        cluster.observers.append(self._observe)
        sequence_group, apply_rows, report = GroupWriter.sequence_group, group_writer.apply_rows, WriteGroup.report

        def noting(writer, writes, **options):
            group = sequence_group(writer, writes, **options)
            self._on_sequenced(group)
            return group

        GroupWriter.sequence_group = noting
        group_writer.apply_rows = committed.apply_rows = lambda rows, to: self._on_applied(rows) or apply_rows(rows, to)
        WriteGroup.report = lambda group: self._on_acknowledged(group) or report(group)
        replica_checks.check_confirmations()
        replica_checks.rehearse_recoveries()

    def _shard_of(self, tablet):
        process = self._cluster.machines[scheduler.current().name].process
        label = process._store.tablets.labels.get(tablet)
        return label and self._cluster.topology.shards.get(parse_label(label).shard)

    def _on_sequenced(self, group):
        now = scheduler.step_started_at()
        plain = [write for each in group.writes if isinstance(each, PlainWrites) for write in each.apart()]
        for write in (*group.accepted, *plain):
            if write.token and write.version and not write.is_attempt and (shard := self._shard_of(write.tablet)):
                for key, value in zip(write.keys, write.values, strict=True):
                    self._sequenced[key, write.version, value] = write.token, shard.keyspace, now

    def _on_applied(self, rows):
        if self._recovered_rows:
            self._recovered_rows.on_applied(rows)
        for row in zip(rows.keys, expand_u64(rows.versions, len(rows.keys)), rows.values, strict=True):
            if sequenced := self._sequenced.pop(row, None):
                (key, version, _), (token, keyspace, at), now = row, sequenced, scheduler.peek()
                first, first_at, applied_at = self._applied.setdefault((token, key), (version, at, now))
                if first != version:
                    finding = f"A write id was applied twice to {key}: at the versions {first:#x} and {version:#x}."
                    options = {"keys": [key], "keyspace": keyspace, "waivers": FORGET_WRITE_IDS}
                    self._cluster.history.suspect(finding, since=first_at, written_until=applied_at, **options)
                    self._applied[token, key] = version, at, now

    def _observe(self, before, topology):
        """Note the shards that have had all their replicas since they last had one copy, or an accepted loss."""
        for shard in topology.shards.values():
            keyspace, was = topology.keyspace_documents.get(shard.keyspace), before.shards.get(shard.id)
            if keyspace is None or keyspace.replicas == 1 or shard.doubt or (was and was.losses != shard.losses):
                self._replicated.discard(shard.id)
            elif len(shard.isr) >= keyspace.replicas or (not was and {*(shard.parents or [0])} <= self._replicated):
                self._replicated.add(shard.id)

    def _on_acknowledged(self, group):
        cluster, name = self._cluster, scheduler.current().name
        refused = {id(write) for write, _ in group.refused}
        for write in _single_writes(group):
            if id(write) in refused or write.is_repeat or not (shard := self._shard_of(write.tablet)):
                continue
            applied_version = cluster.machines[name].process._store.committed.last_version(write.tablet)
            if (write.keys or write.hidden) and write.version > applied_version:
                scheduler.found(f"{name} acknowledges {write.keys[-1:]} before it has applied it.")
            is_current = shard.node == name and not cluster.was_outdated and not cluster.metadata_lost
            nodes = shard.isr if is_current else [name]
            must_sync = cluster.shape.durability == "always" or _is_step_of_a_commit(write) or len(nodes) > 1
            if must_sync and (lacking := [node for node in nodes if not self._has_synced(node, shard, write)]):
                scheduler.found(f"{name} acknowledges {write.keys[-1:]} before {lacking} has synced it.")
            needs_two = is_current and len(nodes) < 2 and shard.id in self._replicated
            if needs_two and sum(self._has_synced(node, shard, write) for node in cluster.nodes) < 2:
                scheduler.found(f"{name} acknowledges {write.keys[-1:]} before two replicas have synced it.")
        if group.made and (call := cluster.machines[name].on_acknowledged):
            call()

    def _has_synced(self, node, shard, write):
        machine = self._cluster.machines[node]
        replica = machine.process and machine.process._replication.core.node.replicas.get(shard.id)
        shift_ms = replica.shift_ms if replica and node != shard.node else 0  # the target of a move has its own clock
        hidden = [shifted_row(key, value, shift_ms) for key, value in (write.hidden or {}).items() if value]
        values = [each[:200] for each in (*write.values[-1:], *hidden) if len(each) >= UNIQUE_BYTES]
        return all(map(machine.disk.has_synced, values))


def _is_step_of_a_commit(write):
    """Whether it stores a prepare record or a commit record, or applies a prepare record (T6)."""
    return write.sync or bool(write.hidden and (write.keys or any(write.hidden.values())))


def _single_writes(group):
    return [write for each in group.writes for write in (each.apart() if isinstance(each, PlainWrites) else [each])]
