"""Which disk holds which write, and the check that no node deletes the last copy of one.

It follows *marks*: keys that are written once. A copy is a pair of a shard and a mark. The shards that stem from each
other by splits and merges are one family; the same mark in another family is in another keyspace, or was restored.
"""

from contextlib import contextmanager, suppress
from dataclasses import replace
from unittest.mock import patch

from shardkv.control.shards.node_steps import parse_label
from shardkv.control.state.keyspaces import desired_state
from shardkv.errors import InvalidArgument, StorageError
from shardkv.topology.history import rebuilds
from shardkv.topology.view import Topology
from shardkv_node.replication.log.records import NO_ROWS
from tests.simulation.checks.extents import Extent
from tests.simulation.checks.history import Action
from tests.simulation.world import scheduler

MARK = b"-mark-"
PROOF_S = 3.0
"""The longest time from the proof that others have a copy until its deletion, unless a fault delays it."""


class Copies:
    def __init__(self, cluster):
        self.acknowledged = set()
        """Marks, unless their loss was accepted."""
        self._cluster = cluster
        self._open = {}
        """By node: its store and its replication log."""
        self._held = {}
        """By node that is down: its copies."""
        self._elsewhere = []
        """The copies in directories that will return."""
        self._lost = []
        """When copies were lost with their disk, and which."""
        self._lost_disks, self._lost_replicas, self.lost_nodes = set(), set(), set()
        self._wiped_replicas = set()
        """The lost replicas that were not merely rolled back. The entry of an only copy may name no disk."""
        self._lost_ranges = {}
        """The keyspaces and extents whose in-sync replicas were all lost at some time."""
        self._rolled_back_at = {}
        """By node."""
        self._only_copies = {}
        """The node, keyspace and extent of each shard with one copy."""
        self._accepted_at, self._losses = 0.0, set()
        """When the operator last tried to accept a loss; and those that the metadata has had."""
        self._relatives, self._dropped, self._committed = {}, set(), set()
        self._observed = Topology()
        """The last metadata. The cluster has none from a rebuild until its metadata process has started."""
        self.misled_nodes = set()
        """Those that outdated metadata made drop their copy of a split or merge that was committed."""
        self.outrun_learners = set()
        """The learners of a shard that lost writes without a witness. They may have these, and keep them."""
        self._forgotten = {}
        """By shard: the name and first id of its keyspace, which no node in a rebuild knew."""
        self.displaced_shards = set()
        """Those of them whose name a new keyspace has taken. Their news comes too late, so their nodes keep them."""

    # The truth

    def observe(self, topology, *, at_a_loss=False):
        """A replica that went back in time excuses a loss only at that moment: the cluster must not choose it later."""
        before, self._observed = self._observed, topology
        self._observe_forgotten(before, topology)
        if not self._cluster.was_outdated:  # or a node may have shards that the metadata has forgotten
            self._only_copies = {}
        for shard in topology.shards.values():
            for loss in shard.losses:
                if (shard.keyspace, loss) not in self._losses and self._accepted_at:
                    self._losses.add((shard.keyspace, loss))
                    self._excuse(before, shard, loss)
            for other in (*shard.parents, *(shard.change.children if shard.change else ())):
                self._relatives[self._family(other)] = self._family(shard.id)
            self._committed |= {shard.last_change} - {""}
            keyspace = topology.keyspace_documents.get(shard.keyspace)
            if shard.dropped or keyspace is None or keyspace.dropped:
                self._dropped.add(shard.id)
                continue
            if self.lost_nodes and not self.intact(topology, shard, disks_only=not at_a_loss):
                self._lost_ranges[shard.keyspace, Extent.of_shard(topology, shard)] = None
            if len(shard.isr) == shard.min_isr == 1:
                self._only_copies[shard.node, shard.keyspace, Extent.of_shard(topology, shard)] = None

    def _observe_forgotten(self, before, topology):
        keyspaces = topology.keyspace_documents
        if rebuilds(topology) > rebuilds(before):
            for name in before.keyspace_documents.keys() - keyspaces.keys():
                keyspace = name, before.keyspace_documents[name].first_id
                self._forgotten |= dict.fromkeys(before.shards.by_keyspace.get(name, ()), keyspace)
        for shard, (name, first_id) in [*self._forgotten.items()]:
            if name in keyspaces:
                del self._forgotten[shard]
                self.displaced_shards |= {shard} if keyspaces[name].first_id != first_id else set()

    def lose_unsynced(self, name):
        """Record that a node loses its power now, with a durability other than `always`."""
        for node, keyspace, extent in self._only_copies:
            if node == name:
                self._cluster.history.add_power_loss(keyspace, extent, self._cluster.conditions.synced_until(name))

    def has_witness(self, topology, shard, name):
        """Whether the guarantees let a node go back in time now, as far as this shard is concerned.

        Any process may abort a move at any time. Its target is then no witness, if all original replicas were in sync.
        """
        if shard.restoring or shard.doubt is not None:
            return False
        intact = {*self.intact(topology, shard)} - {name}
        rolled_back = {*self.intact(topology, shard, disks_only=True)} - intact
        if shard.change is not None and {*shard.isr} == {*shard.holders}:
            intact.discard(shard.change.target)
        return bool(intact) and (name not in shard.isr or len(rolled_back) < shard.min_isr)

    def excuse_unwitnessed(self, before, topology):
        """Excuse the loss if a replica that went back in time leads, and all who could tell are given up."""
        for number in topology.shards.changed_since(before.shards) if self._lost_replicas else ():
            was, now = before.shards.get(number), topology.shards.get(number)
            if was is None or now is None or was.isr == now.isr or now.doubt is not None:
                continue
            intact = self.intact(before, was)
            is_reverted = was.node in {*self.intact(before, was, disks_only=True)} - {*intact}
            goes_on = {*now.isr} - {*was.isr} or not {*now.isr} & {*intact}
            if is_reverted and goes_on and all(self._is_given_up(before, name, was) for name in intact):
                scheduler.note(f"UNWITNESSED shard {number} on {was.node}, without {intact}")
                self.lost_nodes.update(intact)
                self.outrun_learners.update({*was.holders} - {*was.isr})
                self._lost_replicas = {each for each in self._lost_replicas if each[:2] != (number, was.node)}
                self._lost_replicas |= {(number, each.node, each.since) for each in was.replicas if each.node in intact}
                self._give_up(was.keyspace, Extent.of_shard(before, was), scheduler.peek(), "no_witness")

    def _give_up(self, keyspace, extent, since, waiver):
        self.acknowledged -= set(filter(extent.covers, self.acknowledged))
        self._cluster.history.add_event(Action("lose", keyspace), since, waiver, is_known=True, extent=extent)

    def _is_given_up(self, topology, witness, shard):
        """Whether faults have kept a witness from a rolled-back primary for as long as that must wait for it."""
        settings, contact = topology.settings, self._cluster.conditions.last_contact(shard.node, witness)
        is_being_removed = desired_state(topology, witness) != "active"
        wait_ms = min(settings.replace_after_ms, settings.away_ms) if is_being_removed else settings.replace_after_ms
        silent_s = scheduler.peek() - max(contact, self._rolled_back_at[shard.node])
        return 1000 * silent_s * scheduler.SPEED_MAX >= wait_ms

    def _family(self, shard):
        while (relative := self._relatives.get(shard, shard)) != shard:
            shard = relative
        return shard

    def intact(self, topology, shard, *, disks_only=False):
        """The in-sync replicas that really have their data."""
        lost = self._wiped_replicas if disks_only else self._lost_replicas
        return [
            node
            for node, disk, since in _in_sync(topology, shard)
            if disk not in self._lost_disks and (shard.id, node, since) not in lost
        ]

    def lose(self, name, *, whole_disk):
        """Record that a node loses all or some of its data now."""
        topology, machine = self._observed, self._cluster.machines[name]
        self.lost_nodes.add(name)
        self._cluster.suffer("directory", "lost" if whole_disk else "put back")
        self._lost.append((scheduler.peek(), self.held_by(name)))
        if not whole_disk:
            self._rolled_back_at[name] = scheduler.peek()
            self._cluster.conditions.start()
        else:
            self._lost_disks |= {machine.process._store.store_id.hex()} if machine.process else set()
            self._lost_disks |= {topology.nodes[name].disk} if name in topology.nodes else set()
        for shard in topology.shards.held_by(name):
            replicas = {(shard.id, name, each.since) for each in shard.replicas if each.node == name}
            self._lost_replicas |= replicas
            self._wiped_replicas |= replicas if whole_disk else set()
        self.observe(topology, at_a_loss=True)

    def nodes_to_give_up(self):
        """Return the nodes that have lost data, except those that were refilled since and are now merely down."""
        topology, machines = self._observed, self._cluster.machines
        refilled = {name for shard in topology.shards.values() for name in self.intact(topology, shard)}
        return sorted(name for name in self.lost_nodes if machines[name].runs or name not in refilled)

    @contextmanager
    def drop_may_be_refused(self):
        """Suppress the refusal to drop a table, if the metadata has had a loss."""
        try:
            yield
        except InvalidArgument as error:
            if not (self._losses and "has lost data" in error.message):
                raise

    def accept_losses(self):
        """Record that the operator is about to accept a loss. That excuses nothing until the metadata has it."""
        self._accepted_at = scheduler.peek()
        if self._cluster.history.is_void:
            self.acknowledged.clear()

    def _excuse(self, before, shard, loss):
        """Excuse the part of an accepted loss that is really lost. The best remaining copy is not."""
        remaining = self._best_remaining_copy(before, shard)
        for keyspace, extent in [each for each in self._lost_ranges if each[0] == shard.keyspace]:
            if isinstance(extent.start, type(loss.start)) and loss.overlaps(extent.start, extent.stop):
                part = extent.within(loss.start, loss.stop)
                self._give_up(keyspace, replace(part, spared=frozenset(remaining)), self._accepted_at, "accepted_loss")
                if part == extent:
                    del self._lost_ranges[keyspace, extent]

    def _best_remaining_copy(self, before, shard):
        """Return the marks of the replica that has most, among those that nobody has given up."""
        was = before.shards.get(shard.id)
        holders = {*was.holders} - self.lost_nodes - self.misled_nodes if was and was.doubt is None else ()
        numbers = {shard.id, *shard.parents} if len(shard.parents) == 1 else {shard.id}  # also from before a split
        copies = [{mark for number, mark in self.held_by(name) if number in numbers} for name in sorted(holders)]
        return max((marks & self.acknowledged for marks in copies), key=len, default=set())

    # The disks

    def watch(self, machine, store, storage):
        """Follow a node that has opened its store."""
        name, change, close, end = machine.name, store.tablets.change, store.close, storage.end
        unapplied = {}

        def remembering_end(tablet):
            """A tablet's chain ends just before its drop, and may have the only copy of a write."""
            if tablet in storage.chains:
                unapplied[tablet] = self._pending_in(storage.chains[tablet])
            end(tablet)

        def checked_change(created, dropped=(), *arguments, **options):
            labels = {number: store.tablets.labels[number] for number in dropped if number in store.tablets.labels}
            doomed = _copies_in(store, labels).union(*(unapplied.pop(number, ()) for number in labels))
            if self._cluster.was_outdated and any(
                parse_label(each).change in self._committed for each in labels.values()
            ):
                self.misled_nodes.add(name)
            change(created, dropped, *arguments, **options)
            self._check_deleted(machine, doomed)

        def remember():
            if name in self._open and self._open[name][0] is store:
                self._held[name] = self.held_by(name)
                del self._open[name]

        self._open[name] = store, storage
        store.tablets.change, store.close = checked_change, lambda: (remember(), close())
        storage.end = remembering_end
        machine.loop.on_kill[remember] = None

    def held_by(self, name):
        if name not in self._open:
            return self._held.get(name, set())
        store, storage = self._open[name]
        tablets = store.catalog.tablets  # after a kill in the middle of a change, the labels differ
        copies = _copies_in(store, [number for number in tablets if not tablets[number].records_of])
        return copies.union(*map(self._pending_in, storage.chains.values()))

    def _pending_in(self, chain):
        copies = set()
        for rows in (batch.group.record.rows for batch in chain.pending if batch.group.record.rows != NO_ROWS):
            try:
                data = bytes(rows)
            except StorageError:  # a scenario has damaged its temporary file
                continue
            copies |= {(chain.shard, mark) for mark in self.acknowledged if mark in data}
        return copies

    def exchange(self, name, copies):
        """Give a node that is down other copies, and return those that it had."""
        had, self._held[name] = self._held.get(name, set()), copies
        return had

    def keep_in_mind(self, copies):
        """Count copies in a directory that is elsewhere, until the returned call."""
        self._elsewhere.append(copies)
        return lambda: self._elsewhere.remove(copies)

    def _check_deleted(self, machine, copies):
        dropped = {self._family(shard) for shard in self._dropped}
        wanted = {(self._family(shard), mark) for shard, mark in copies if mark in self.acknowledged}
        wanted = {each for each in wanted if each[0] not in dropped}
        # The node cannot know of a disk that was lost just after it got its proof.
        since = max(machine.started_at, self._cluster.progress.before_delays(PROOF_S))
        recent = [copies for at, copies in self._lost if at > since]
        for others in (*self._elsewhere, *recent, *self._cluster.nodes):
            if wanted:
                others = self.held_by(others) if isinstance(others, str) else others
                wanted -= {(self._family(shard), mark) for shard, mark in others}
        if wanted:
            scheduler.found(f"{machine.name} deleted the last copy of {len(wanted)} writes, such as {min(wanted)}.")


def _in_sync(topology, shard):
    if shard.replicas:
        return [(each.node, each.disk, each.since) for each in shard.replicas if each.in_sync]
    return [(shard.node, topology.nodes[shard.node].disk if shard.node in topology.nodes else "", shard.owned_since)]


def _copies_in(store, numbers):
    copies = set()
    for number in numbers:
        # The caller may be another machine, whose time must not reach the clock of this store.
        with suppress(StorageError), patch.object(store.clock, "now_ms", lambda: 0):
            shard = parse_label(store.catalog.tablets[number].label).shard
            start = b""
            while start is not None:
                page = store.scan_page([number], start, None, keys_only=True, bytes_max=1 << 30)
                copies |= {(shard, key) for key in page.keys if MARK in key}
                start = page.frontier
    return copies
