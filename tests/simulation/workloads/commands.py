"""`Commands`: the only operator of a cluster without faults, who knows the effect of each command and each refusal."""

import time
from collections import Counter
from functools import partial
from itertools import count

from shardkv import Client, errors
from tests.simulation.workloads.rows import require
from tests.simulation.workloads.solo import OperatingSolo, equal, refused
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import rng

KEYS = [b"%02d" % number for number in range(60)]
VALUE_BYTES = 1000
SLOW_BYTES_S = 2000
"""At this rate, the move of all keys takes half a minute."""
JOB_S_MAX = 60


class Commands(OperatingSolo):
    """Requires more nodes than replicas."""

    keyspace = "steered"
    calls_max = 16

    def __init__(self, story):
        super().__init__(story, shards=1)
        self._numbers, self._rows, self._moved = count(), {}, set()

    def calls(self):
        shards = [self._move, self._split, self._split, self._merge, self._pause, self._split_by_size]
        nodes = [self._add_a_node, self._remove_a_node, self._set_replicas]
        return [*shards, *nodes, self._create_a_keyspace, self._make_mistakes, self._make_mistakes]

    async def attempt(self, call):
        if not self._rows:
            self._rows = {key: rng.randbytes(VALUE_BYTES) for key in KEYS}
            self.db.put_many(self._rows)
        await super().attempt(call)

    def _shards(self):
        return self.admin.shards(self.keyspace)

    def _nodes(self):
        return [node.name for node in self.admin.nodes() if node.wish == "active"]

    def _holders(self, id):
        return self.cluster.topology.shards[id].holders

    def _finish(self, start):
        """Start a job, and wait for it. A repeated command with the same token starts no second one."""
        token = f"command-{next(self._numbers)}"
        job = start(token=token)
        equal(start(token=token).id, job.id, "The job of a repeated command")
        return self._wait(job.id)

    def _wait(self, id, state="done"):
        job = self.admin.wait_job(id, timeout=JOB_S_MAX)
        equal(job.state, state, f"The state of {job}")
        return job

    # Shards

    def _move(self):
        shard = rng.choice(self._shards())
        before, target = self._holders(shard.id), rng.choice([name for name in self._nodes() if name != shard.node])
        source = rng.choice([None, *before]) if target not in before else None
        try:
            self._finish(partial(self.admin.move_shard, shard.id, target, source=source))
        except errors.InvalidArgument:
            # The controller spreads the primaries, and may just have made the same handover.
            if self.cluster.topology.shards[shard.id].node != target or self._keeps_its_primary(shard.id):
                raise
            return
        self._moved.add(shard.id)
        after = self._holders(shard.id)
        require(target in after and len(after) == len(before), f"A move to {target} takes {before} to {after}.")
        require(source not in after, f"A move from {source} takes {before} to {after}.")
        require(shard.id in self.admin.status().pinned_shards, "A shard that was moved by hand is not pinned.")
        if source is None:
            equal(self.cluster.topology.shards[shard.id].node, target, "The primary after a move")

    def _keeps_its_primary(self, id):
        """Only automatic balance extends that to the halves of a shard that was moved by hand."""
        is_pinned = id in self.admin.status().pinned_shards
        return is_pinned and (id in self._moved or self.cluster.topology.settings.auto_balance)

    def _split(self):
        before = self._shards()
        shard = rng.choice(before)
        if shard.partition == "hash":
            at = rng.randrange(shard.start + 1, shard.stop or 2**64)
        elif inner := [key for key in KEYS if shard.start < key < (shard.stop or b"~")]:
            at = rng.choice(inner)
        else:
            return
        holders = {*self._holders(shard.id)}
        job = self._finish(partial(self.admin.split_shard, shard.id, at=at))
        equal([each.start for each in self._shards()], sorted([at, *(each.start for each in before)]), "The bounds")
        equal([{*self._holders(id)} for id in job.done], [holders] * 2, "The nodes of the halves")

    def _merge(self):
        if len(before := self._shards()) > 1:
            place = rng.randrange(len(before) - 1)
            self._finish(partial(self.admin.merge_shards, before[place].id, before[place + 1].id))
            starts = [each.start for each in before if each is not before[place + 1]]
            equal([each.start for each in self._shards()], starts, "The bounds after a merge")

    def _pause(self):
        """A slow move keeps to its rate, waits while it is paused, and ends when it is cancelled or sped up."""
        shard = max(self._shards(), key=lambda each: each.bytes or 0)
        before = {*self._holders(shard.id)}
        targets = [name for name in self._nodes() if name not in before]
        if not targets or (shard.bytes or 0) < 5 * SLOW_BYTES_S:
            return
        id = self.admin.move_shard(shard.id, targets[0], rate_bytes_s=SLOW_BYTES_S).id
        time.sleep(0.3)
        if self.admin.job(id).ended:  # its rows have fit into the first piece
            return
        self.admin.pause_job(id)
        self.admin.set_job_rate(id, 1 << 30)
        time.sleep(1.5)
        if rng.random() < 0.5 or self.admin.job(id).ended:
            if not self.admin.job(id).ended:
                self.admin.resume_job(id)
            self._wait(id)
            require(targets[0] in self._holders(shard.id), "A resumed move has not moved its shard.")
            return
        equal(self.admin.job(id).state, "paused", "The state of a paused job")
        self.admin.cancel_job(id)
        self._wait(id, "cancelled")
        equal(self.cluster.topology.shards[shard.id].change, None, "The change of a cancelled job")

    def _split_by_size(self):
        """Only shards above the limit are split, and only while that is turned on. Small ones then merge again."""
        before, settings = self._shards(), self.admin.settings()
        largest = max(each.bytes or 0 for each in before)
        others = [each.bytes or 0 for each in self.admin.shards() if each.keyspace != self.keyspace]
        if largest < 15 * VALUE_BYTES or max(others) > largest / 3:
            return
        if before[0].partition == "range":  # so few rows have no known middle
            return
        for changed in {"split_bytes": 2 * largest}, {"split_bytes": largest * 3 // 4, "auto_split": False}:
            self.admin.change_settings(**changed)
            time.sleep(1.5)
            equal(len(self._shards()), len(before), f"With {changed}, the number of shards")
        self.admin.change_settings(auto_split=True)
        self._until(lambda: len(self._shards()) > len(before), "A large shard is not split.")
        self.admin.change_settings(split_bytes=settings.split_bytes, merge_quiet_ms=1000)
        self._until(lambda: len(self._shards()) <= len(before), "Small shards are not merged.")
        self.admin.change_settings(merge_quiet_ms=settings.merge_quiet_ms)
        self._until(lambda: all(job.ended for job in self.admin.jobs()), "An automatic job does not end.")

    def _until(self, condition, finding):
        end = scheduler.peek() + JOB_S_MAX
        while not condition():
            require(scheduler.peek() < end, finding)
            time.sleep(0.5)

    # Nodes and replicas

    def _add_a_node(self):
        if len(self._nodes()) > self.cluster.shape.nodes:
            return
        name, before = f"node-{len(self.cluster.nodes) + 1}", self._layout()
        added = self.admin.add_node(name, started_by="operator", rebalance=rng.random() < 0.6)
        self.cluster.add_machine(name)
        self.admin.wait_joined(name)
        if added.job:
            moves = self._wait(added.job).moves
            equal({move.target for move in moves} - {name}, set(), "The other targets of a job for a new node")
        else:
            equal(self._layout(), before, "The layout after a node was added without a rebalance")
            require(name in self.admin.status().pinned_nodes, "A node that was added without a share is not pinned.")

    def _layout(self):
        return {shard.id: sorted(shard.holders) for shard in self.cluster.topology.shards.values()}

    def _remove_a_node(self):
        name, before = rng.choice(self._nodes()), self._layout()
        is_needed = len(self._nodes()) <= max(2, *map(len, before.values()))
        if is_needed and len(self._nodes()) == 2:
            return
        with refused(errors.InvalidArgument, f"The removal of {name} from {before}", is_due=is_needed):
            planned = sorted(move.shard for move in self.admin.plan_remove(name).moves) if not is_needed else []
            self._finish(partial(self.admin.remove_node, name))
            equal(planned, sorted(id for id in before if name in before[id]), "The shards in the plan of a removal")
            for id, holders in self._layout().items():
                is_right = len(holders) == len(before[id]) and {*before[id]} - {*holders} == {name} & {*before[id]}
                require(is_right, f"The removal of {name} takes shard {id} from {before[id]} to {holders}.")
            equal([node.state for node in self.admin.nodes() if node.name == name], ["removed"], "Its state")

    def _set_replicas(self):
        replicas, nodes = rng.choice([1, 3, 3, 5]), self._nodes()
        if replicas == self.cluster.topology.keyspace_documents[self.keyspace].replicas:
            return
        with refused(errors.InvalidArgument, f"{replicas} replicas on {nodes}", is_due=replicas > len(nodes)):
            self._finish(partial(self.admin.set_replicas, self.keyspace, replicas))
            for shard in self._shards():
                found = len(shard.replicas), shard.min_isr
                equal(found, (replicas, replicas // 2 + 1), f"The replicas of shard {shard.id}, and its minimum")

    # Keyspaces

    def _create_a_keyspace(self):
        """Its copies are spread evenly. After a drop, its name has no keys."""
        name, nodes = "short-lived", self._nodes()
        replicas = rng.choice([1, 3]) if len(nodes) >= 3 else 1
        bounds = sorted(rng.sample(KEYS, 2))
        shape = rng.choice([{"shards": len(nodes)}, {"partition": "range", "split_at": bounds}])
        self.admin.create_keyspace(name, replicas=replicas, **shape)
        shards = self.admin.shards(name)
        starts = [b"", *bounds] if "split_at" in shape else [each.start for each in shards][: len(nodes)]
        equal([(each.start, len(each.replicas)) for each in shards], [(at, replicas) for at in starts], "Its shards")
        held = Counter(replica.node for shard in shards for replica in shard.replicas)
        require(held.keys() <= {*nodes}, f"A new keyspace is on {held}, not on {nodes}.")
        with refused(errors.InvalidArgument, "A second keyspace with the same name"):
            self.admin.create_keyspace(name)
        equal(self.admin.create_keyspace(name, if_not_exists=True).shards, len(shards), "Its number of shards")
        with Client(ROUTERS, keyspace=name) as db:
            equal(db.count(), 0, "The number of keys in a new keyspace")
            db.put("key", "value")
            self.admin.drop_keyspace(name)
            with refused(errors.UnknownKeyspace, "A get from a dropped keyspace"):
                db.get("key")

    def _make_mistakes(self):
        """None of them changes the metadata."""
        admin, shards, node, before = self.admin, self._shards(), rng.choice(self._nodes()), self._layout()
        first, foreign = shards[0], self.admin.shards("default")[-1]
        mistakes = {
            "a merge across keyspaces": partial(admin.merge_shards, foreign.id, first.id),
            "a merge of a shard with itself": partial(admin.merge_shards, first.id, first.id),
            "a split at the start": partial(admin.split_shard, shards[-1].id, at=shards[-1].start),
            "a move to an unknown node": partial(admin.move_shard, first.id, "node-99"),
            "a move of an unknown shard": partial(admin.move_shard, 9999, node),
            "a second node with one name": partial(admin.add_node, rng.choice(self.cluster.nodes)),
            "two replicas": partial(admin.set_replicas, self.keyspace, 2),
            "the forgetting of a router that answers": partial(admin.forget, "router-1"),
            "a setting out of range": partial(admin.change_settings, changes_per_node=0),
            "a tiny maximum size": partial(admin.set_size, self.keyspace, 9999),
            "an eviction without a maximum": partial(admin.set_size, self.keyspace, when_full="evict"),
        }
        if len(shards) > 1:
            mistakes["a split beyond the end"] = partial(admin.split_shard, first.id, at=first.stop)
        if len(shards) > 2:
            mistakes["a merge of distant shards"] = partial(admin.merge_shards, first.id, shards[2].id)
        for gone in {*self.cluster.nodes} - {*self._nodes()}:
            mistakes["a move to a removed node"] = partial(admin.move_shard, first.id, gone)
        for job in admin.jobs()[-1:]:
            mistakes["a pause of a job that has ended"] = partial(admin.pause_job, job.id)
        for text, call in mistakes.items():
            with refused(errors.InvalidArgument, text.capitalize()):
                call()
        equal(admin.recover([first.node]), [], "What is given up of a node that has all its data")
        equal(self._layout(), before, "The layout after some mistakes")

    def check_everything(self):
        equal(dict(self.db.scan()) == self._rows, True, "Whether the keyspace has its rows")
