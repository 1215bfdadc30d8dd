"""What must hold in the simulation of replication, at every commit, transaction, crash and reply."""

from collections import Counter

from shardkv.control.shards.node_steps import label_on
from shardkv_node.replication.log.catch_up_reader import StreamReader
from shardkv_node.replication.log.records import ORIGIN, Position, decode_rows


class Checks:
    def __init__(self, sim):
        self.sim = sim
        self.ends = {}
        """The last committed position of each shard."""
        self.previous = {}
        """By (shard, position) of each committed batch."""
        self.values, self.versions = Counter(), Counter()
        """Of the last committed write of each key."""
        self.seen, self.seen_at_ms = Counter(), Counter()
        """The highest value of each key that a client knows, and the latest expiry clock behind a read of it."""

    def on_commit(self, batch):
        shard = batch.link.shard
        if (shard, batch.position) in self.previous:
            return
        assert batch.link.previous == self.ends.get(shard, ORIGIN), "the committed history has a gap or a branch"
        assert batch.position.version > batch.link.previous.version, "versions do not rise"
        self.previous[shard, batch.position], self.ends[shard] = batch.link.previous, batch.position
        for entry in decode_rows(batch.group.record.rows):
            if entry.tablets == [batch.link.tablet]:
                self.on_row(entry)
        document = self.sim.topology.shards[shard]
        self._check_shard(document)
        if document.epoch == batch.position.epoch:
            assert len(document.isr) >= document.min_isr, "a commit reached too few disks"

    def on_row(self, entry):
        (key,) = entry.keys
        assert int(entry.values[0]) == self.values[key] + 1, "a write was lost or applied twice"
        assert entry.versions > self.versions[key], "versions do not rise"
        self.values[key], self.versions[key] = int(entry.values[0]), entry.versions

    def on_written(self, entry):
        (key,), value = entry.keys, int(entry.values[0])
        assert value <= self.values[key], "a write was acknowledged before its commit"
        self.seen[key] = max(self.seen[key], value)
        self.sim.counts["writes"] += 1

    def start_read(self, values, clock_ms):
        """Returns what to call if the client gets these values."""
        known = {key: (self.seen[key], self.seen_at_ms[key]) for key in values}

        def on_read():
            for key, value in values.items():
                assert known[key][0] <= value <= self.values[key], "a read was stale"
                assert known[key][1] <= clock_ms, "an expired key would reappear"
                self.seen[key], self.seen_at_ms[key] = max(self.seen[key], value), max(self.seen_at_ms[key], clock_ms)
                self.sim.counts["reads"] += 1

        return on_read

    def check_reported_losses(self, node):
        for replica in node.state.replicas.values():
            if replica.lost and replica.document.replica_on(node.name).disk == node.disk.id:
                assert node.has_forgotten(replica.document), "a sound replica is reported as lost"

    def check_disks(self):
        for shard in self.sim.topology.shards.values():
            self._check_shard(shard)

    def members(self, shard):
        nodes = self.sim.nodes
        return [nodes[each.node] for each in shard.replicas if each.in_sync and nodes[each.node].disk.id == each.disk]

    def sound_members(self, shard):
        return [node for node in self.members(shard) if not node.has_forgotten(shard)]

    def _check_shard(self, shard):
        members, end = self.members(shard), self.ends.get(shard.id, ORIGIN)
        assert members, "no member of the ISR is left"
        assert shard.node in shard.isr
        for node in self.sound_members(shard) if end != ORIGIN else ():
            chains = node.disk.chains_of(shard.id)
            if chains or shard.isr != [node.name]:
                assert any(_has(node, chain, end) for chain in chains), "a member of the ISR lacks a committed batch"

    def has_converged(self):
        for shard in self.sim.topology.shards.values():
            members = self.members(shard)
            primary = self.sim.nodes[shard.node]
            if any(node.state.broken or node.state.disk.problem for node in members):
                return False
            if any(replica.lost for node in members for replica in node.state.replicas.values()):
                return False
            if shard.change or len(members) < len(shard.replicas) or shard.id not in primary.served | primary.direct:
                return False
            end = self.ends.get(shard.id, ORIGIN)
            if not all(
                _has(node, chain, end)
                for node in members
                if node.has_forgotten(shard)
                for chain in node.disk.chains_of(shard.id)
            ):
                return False  # the rows do not show a missing empty batch
            expected = {key: value for key, value in self.values.items() if shard.start <= key < (shard.stop or b"z")}
            for node in members:
                label = label_on(node.name, shard)
                if [each.rows for each in node.disk.tablets.values() if each.label == label] != [expected]:
                    return False
        return True

    def check_streams(self):
        """From any earlier position, a reader returns exactly the committed batches, or says that it is too old."""
        for node in self.sim.nodes.values():
            histories = {}
            for chain in node.storage.chains.values():
                history = [chain.applied]
                while (chain.shard, history[0]) in self.previous and not self.sim.chance(0.1):
                    history.insert(0, self.previous[chain.shard, history[0]])
                if len(history) > 1 and chain.tablet in node.disk.tablets:
                    histories[chain] = history
            reader = StreamReader(node.storage.segments, {chain: each[0] for chain, each in histories.items()})
            groups = []
            while reader.cursors:
                groups += reader.read(1000)
            for chain, history in histories.items():
                links = [(link, group) for group in groups for link in group.links if link.shard == chain.shard]
                found = [Position(link.epoch, group.version) for link, group in links]
                assert found == history[1 : len(found) + 1 if chain in reader.too_old else None], "wrong stream"


def _has(node, chain, position):
    count = chain.count_through(position)
    return count is not None and node.storage.is_durable(chain, count)
