"""The real controller over range keyspaces with rows. Its nodes are ideal: a change takes one step."""

from bisect import bisect_left, insort
from collections import Counter, defaultdict

from shardkv.base.sizing import PART_KEYS, RANGE_SPLIT_BYTES_MIN, SHARED_BYTES_MIN, SPLIT_NODE_PARTS
from shardkv.control.commands.commands import plan
from shardkv.control.shards.node_report import NodeReport, ShardReport
from shardkv.control.status.balance_advice import balance_notes
from shardkv.limits import MIB
from shardkv.topology.tokens import tag_range
from tests.shardkv.control.replica_world import ReplicaWorld


class SpreadWorld(ReplicaWorld):
    """A cluster with the settings of a new one, and an empty keyspace `default`. All rows have one size."""

    def __init__(self, nodes=3, *, replicas=1, row_bytes=MIB // 4, hash_shards=16, **settings):
        self.row_bytes, self.replicas = row_bytes, replicas
        self.keys = defaultdict(list)
        """By keyspace, in order."""
        self.newest = {}
        """By keyspace: the keys of the last write, and whether they expire."""
        self.moved_bytes = 0
        self.hash_shard_bytes = 0
        super().__init__([f"h{number}" for number in range(nodes)], shards=hash_shards, replicas=replicas)
        self.ask("change_settings", changed={"auto_balance": True, "split_node_parts": SPLIT_NODE_PARTS} | settings)

    def create(self, name="events", **shape):
        self.ask("create_keyspace", name=name, **{"partition": "range", "replicas": self.replicas} | shape)

    def write(self, keys, keyspace="events", *, expires=False):
        self.newest[keyspace] = keys[-64:], expires
        for key in keys:
            insort(self.keys[keyspace], key)

    def add_nodes(self, count):
        """Add nodes as `add-node` does, and wait for their jobs."""
        names = [f"n{len(self.book.topology.nodes) + number}" for number in range(1, count + 1)]
        jobs = [self.ask("add_node", name=name)["job"] for name in names]
        for name in names:
            self.book.join(name, f"host-of-{name}")
            self.tick()
        self.wait(*jobs)
        return names

    def rebalance(self):
        self.wait(self.ask("rebalance")["job"])

    def wait(self, *jobs):
        for _ in range(300):
            if all(self.book.topology.jobs[job].state == "done" for job in jobs):
                return
            self.tick(step_ms=250)
        raise AssertionError(self.jobs[-3:])

    def preview(self, kind="rebalance"):
        return plan(self.state(), {"kind": kind}, self.now_ms)

    def notes(self):
        return " ".join(balance_notes(self.state()))

    def shards_of(self, keyspace="events"):
        return self.book.topology.keyspaces[keyspace].shards

    def fills(self, *keyspaces):
        """Return the bytes of each node over the mean; by default those of all keyspaces."""
        stored = Counter(dict.fromkeys(self.book.topology.nodes, 0))
        for shard in self.shards:
            if shard.keyspace in keyspaces or not keyspaces:
                stored.update(dict.fromkeys(shard.holders, len(self._rows(shard))))
        return {name: size * len(stored) / stored.total() for name, size in stored.items()}

    def reports(self):
        topology, served = self.book.topology, defaultdict(list)
        for shard in self.shards:
            served[shard.node].append(self._report(shard))
        return [
            NodeReport(name, node.incarnation, topology.revision, served[name], busy=0.0)
            for name, node in topology.members.items()
            if name not in self.down
        ]

    def _rows(self, shard):
        """The positions of the keys of a shard."""
        if not isinstance(shard.start, bytes):
            return range(0)
        keys = self.keys[shard.keyspace]
        return range(bisect_left(keys, shard.start), len(keys) if shard.stop is None else bisect_left(keys, shard.stop))

    def _is_small_on_its_node(self, shard):
        rows = sum(len(self._rows(each)) for each in self.shards_of(shard.keyspace) if each.node == shard.node)
        return rows * self.row_bytes < RANGE_SPLIT_BYTES_MIN

    def _report(self, shard):
        rows, keys = self._rows(shard), self.keys[shard.keyspace]
        size = len(rows) * self.row_bytes if isinstance(shard.start, bytes) else self.hash_shard_bytes
        counted = {"stored_bytes": size, "keys": len(rows)}
        if len(rows) >= 2 * PART_KEYS and (size < SHARED_BYTES_MIN or self._is_small_on_its_node(shard)):
            bounds = keys[rows[max(PART_KEYS, len(rows) // 3)]], keys[rows[len(rows) // 2]]
            counted["part_bounds"] = None if any(map(tag_range, bounds)) else bounds
        if size < SHARED_BYTES_MIN or len(rows) < 2:
            return ShardReport(shard.id, size, **counted)
        newest, expires = self.newest.get(shard.keyspace, ((), False))
        own = [key for key in newest if keys[rows[0]] <= key <= keys[rows[-1]]]
        tail = max(own) + b"\0" if own and min(own) >= keys[rows[len(rows) * 7 // 8]] else None
        tail = min(own) if own and max(own) < keys[rows[len(rows) // 8]] else tail
        middle = keys[rows[len(rows) // 2]]
        return ShardReport(shard.id, size, middle=middle, tail=tail, expires=expires, **counted)

    def _next(self, shard):
        after = super()._next(shard)
        if shard.change is not None and after.change is None:
            self.moved_bytes += len(self._rows(shard)) * self.row_bytes
        return after
