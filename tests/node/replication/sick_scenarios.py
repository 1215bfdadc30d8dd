"""Schedules with disks that forget, fill up or slow down. The world is that of scenarios.py."""

from shardkv.control.shards import replicas
from shardkv.topology.documents import SHARDS
from shardkv_node.replication.core.messages import DiskCapacity
from tests.node.replication.scenarios import SCENARIOS as BASIC


def _write_unannounced(s, node):
    """Write, and cut all links before the followers learn of the commit."""
    node.write([b"a"])
    while node.writing:
        s.wait(0.001)
    s.connect()


def _keep_writing(s, seconds):
    for _ in range(int(seconds * 4)):
        s.nodes[s.shard.node].write([b"a"])
        s.wait(0.25)


def idle_follower_is_rolled_back(s):
    s.c.disk.take_snapshot()
    s.write(s.a)
    s.connect("ABC")
    s.c.roll_back(0.01)
    s.connect("ABCM")
    s.wait(3)
    assert s.shard.replica_on("C").since > 1


def follower_is_rolled_back_while_heartbeats_only_list_its_shard(s):
    s.c.disk.take_snapshot()
    s.write(s.a)
    s.wait(1)
    s.connect("ABM", "CM")  # or its request for a probe would reveal it
    s.c.roll_back(0.01)
    s.wait(0.3)
    s.connect("ABCM")
    s.wait(3)
    assert s.shard.replica_on("C").since > 1


def primary_is_rolled_back(s):
    s.a.disk.take_snapshot()
    s.write(s.a)
    s.wait(0.5)
    s.a.roll_back(0.01)
    s.wait(3)
    assert s.shard.replica_on("A").since > 1
    s.read(s.nodes[s.shard.node])


def primary_forgets_a_write_that_is_pending_elsewhere(s):
    s.a.disk.take_snapshot()
    _write_unannounced(s, s.a)
    s.a.roll_back(0.01)
    s.connect("ABCM")
    s.wait(2)
    s.read(s.nodes[s.shard.node])


def primary_is_rolled_back_to_a_batch_that_was_replaced(s):
    """Both logs have an empty batch of their own. The member keeps its one for the rows behind it."""
    s.wait(0.5)
    s.connect()
    s.appoint(s.a)
    s.a.disk.take_snapshot()
    s.connect("ABC")
    s.appoint(s.b, wait_s=0.8)
    _write_unannounced(s, s.b)
    s.restart(s.c)
    s.appoint(s.a, "AC")
    s.a.roll_back(0.01)
    s.connect("ACM")
    s.wait(2)
    s.read(s.nodes[s.shard.node])


def rolled_back_primary_meets_only_a_learner(s):
    s.connect("AB")
    s.appoint(s.a, "AB")
    s.a.disk.take_snapshot()
    s.write(s.a)
    s.connect("ACM")
    s.a.roll_back(0.01)
    s.wait(8)
    s.read(s.a)
    assert s.a.core.status()["awaited"] == {"B": [1]}


def rolled_back_primary_meets_commits_that_a_learner_has_not_applied(s):
    s.wait(0.5)
    s.a.disk.take_snapshot()
    s.c.disk.stalled_until = s.now + 4
    s.write(s.a)
    s.wait(0.5)
    (chain,) = s.c.disk.chains_of(1)
    assert chain.committed
    s.put(f"{SHARDS}1", replicas.with_isr(s.shard, "AB"))
    s.connect("ACM")
    s.a.roll_back(0.01)
    s.wait(1.5)
    assert s.a.state.replicas[1].lost


def primary_forgets_an_empty_batch_that_only_a_learner_has_applied(s):
    s.wait(0.5)
    s.connect("ABC")
    s.a.disk.take_snapshot()
    s.appoint(s.a, "AB", 0.8)
    s.a.roll_back(0.01)
    s.restart(s.b)  # which forgets that the batch is committed
    s.connect("ABCM")
    s.wait(3)
    assert s.shard.isr == ["A", "B", "C"]


def rolled_back_primary_starts_twice(s):
    """Its first start logs an empty batch. That must not replace the committed ones, which the learner has applied."""
    s.wait(0.5)
    s.connect("ABC")
    s.a.disk.take_snapshot()
    s.appoint(s.a, "AB", 0.8)
    s.a.roll_back(0.01)
    s.restart(s.b)  # which forgets what is committed
    s.connect("AM")
    s.wait(0.7)
    s.restart(s.a)
    s.wait(0.7)
    s.connect("AM", "BM")
    s.wait(0.3)
    s.connect("ABM")
    while s.b.state.replicas[1].chain.end.epoch < 3:
        assert s.now < 60
        s.wait(0.0005)
    s.cuts.add(("B", "A"))
    s.wait(0.1)
    s.connect("ACM")
    s.wait(1)
    s.connect("ABCM")
    s.wait(10)
    assert s.shard.isr == ["A", "B", "C"]
    assert not any(node.core.status()["lost"] for node in s.nodes.values())


def member_is_rolled_back_to_a_write_that_was_replaced(s):
    """The write never committed, so it must not replace the empty batches of the epoch that went on without it."""
    s.wait(0.5)
    s.connect()
    s.write(s.a)
    s.a.disk.take_snapshot()
    s.connect("BC")
    s.appoint(s.b, "BC", 0.5)
    s.connect("ABC")
    s.wait(0.8)
    s.put(f"{SHARDS}1", replicas.with_isr(s.shard, "AB"))
    s.a.roll_back(0.01)
    s.restart(s.b)
    s.connect("ABM")
    s.wait(3)
    assert s.checks.values == {b"a": 1}
    s.write(s.b)
    assert s.counts["writes"] == 2, "the members hand the shard back and forth"


def member_is_rolled_back_to_an_empty_batch_that_was_replaced(s):
    s.wait(0.5)
    s.connect()
    s.appoint(s.a)
    s.a.disk.take_snapshot()
    s.connect("ABC")
    s.appoint(s.b, "AB", 0.8)
    s.a.roll_back(0.01)
    s.restart(s.b)
    s.connect("ABCM")
    s.wait(3)
    assert s.shard.isr == ["A", "B", "C"]


def member_with_a_further_empty_batch_cannot_reach_the_metadata(s):
    s.connect("ABM")
    s.wait(2)
    s.a.crash(0.1)  # it logs its first batch alone
    s.b.crash(1)
    s.c.crash(1)
    s.wait(0.8)
    s.connect("BCM")
    s.wait(5)
    s.connect("ABC", "BCM")
    s.wait(4)
    s.write(s.b)
    assert s.counts["writes"] == 2


def members_restart_with_different_empty_batches(s):
    s.connect()
    for node in s.a, s.b, s.c:
        s.appoint(node)
    for node in s.a, s.b, s.c:
        s.restart(node)
    s.connect("ABCM")
    s.wait(2)
    s.write(s.nodes[s.shard.node])
    assert s.counts["writes"] == 2


def proven_survivor_goes_on_with_a_learner(s):
    s.restart(s.b)
    s.wait(4)
    s.connect("AB")
    s.appoint(s.a, "AB", 0.6)
    s.connect("BCM")
    s.wait(5)
    assert s.shard.isr == ["B", "C"]


def log_is_shortened(s):
    s.a.disk.take_snapshot()
    s.write(s.a)
    s.a.disk.unsynced, disk = [], s.a.disk.id
    s.a.roll_back(0.01, only_log=True)
    assert s.a.disk.id != disk


def outdated_metadata_appoints_a_stale_replica(s):
    s.connect("AC")
    s.appoint(s.a, "AC", 0.6)
    saved = s.shard
    s.connect("ABM")
    s.wait(3)
    assert s.shard.isr == ["A", "B"]
    _write_unannounced(s, s.a)
    actual, s.c.forgotten, s.b.state.outdated = s.shard, {(1, 1)}, True
    s.put(f"{SHARDS}1", saved)
    s.connect("BC", "CM")
    s.wait(6)
    s.read(s.c)
    assert s.shard.node == "C"
    rebuilt = replicas.with_isr(s.shard, actual.isr)
    s.put(f"{SHARDS}1", replicas.appointed(rebuilt, s.topology.nodes["B"]))
    s.b.state.outdated = False


def one_disk_is_full(s):
    s.a.disk.capacity = DiskCapacity.DELETES
    s.wait(2)
    assert s.shard.isr == ["B", "C"]
    end = s.a.state.replicas[1].chain.end
    _keep_writing(s, 1)
    assert (s.counts["writes"], s.a.state.replicas[1].chain.end) == (5, end)


def disk_is_full_again_and_again(s):
    for _ in range(5):
        s.c.disk.capacity = DiskCapacity.DELETES
        s.wait(1)
        s.c.disk.capacity = DiskCapacity.ENOUGH
        s.wait(2)
        assert s.shard.isr == ["A", "B"]


def two_followers_are_full(s):
    s.b.disk.capacity = s.c.disk.capacity = DiskCapacity.DELETES
    s.wait(1)
    s.write(s.a)
    assert s.counts["writes"] == 1
    s.a.write([b"a"], deletes=True)
    s.wait(0.2)
    assert s.counts["writes"] == 2


def batch_is_stuck_on_full_followers(s):
    s.b.disk.capacity = DiskCapacity.NOTHING
    s.c.fail_disk(5)
    s.write(s.a)
    s.wait(3)
    s.read(s.a)
    assert (s.counts["reads"], s.counts["writes"]) == (1, 1)


def new_primary_has_only_failed_followers(s):
    _write_unannounced(s, s.a)
    s.a.fail_disk(5)
    s.c.fail_disk(5)
    s.connect("ABC")
    s.appoint(s.b, wait_s=3)
    s.read(s.b)


def one_disk_is_slow(s):
    slow = s.random.choice([s.a, s.b])
    slow.slow_disk = s.random.choice([0.4, 1, 2])
    _keep_writing(s, 10)
    assert slow.name not in s.shard.isr
    revision, writes = s.topology.revision, s.counts["writes"]
    _keep_writing(s, 3)
    s.wait(10)
    assert (s.topology.revision, s.counts["writes"]) == (revision, writes + 12)


def syncs_block_the_loop(s):
    s.c.slow_disk = 1.4
    s.c.disk.blocking_sync_s = 2
    s.wait(4)  # the sync that confirms it takes twice as long if it starts a segment
    assert s.c.state.disk.problem


def node_freezes_inside_syncs(s):
    for _ in range(3):
        s.c.disk.blocking_sync_s = 60
        s.wait(1.5)
        assert not s.c.state.disk.problem


def slow_disk_is_needed(s):
    s.c.slow_disk = 1
    _keep_writing(s, 6)
    s.b.crash(12)
    s.wait(11)
    assert s.shard.isr == ["A", "C"]


def all_disks_are_slow(s):
    for node in s.nodes.values():
        node.slow_disk = 2
    _keep_writing(s, 20)
    assert (s.shard.epoch, s.shard.isr) == (1, ["A", "B", "C"])
    assert s.counts["writes"] >= 5
    assert not any(node.state.disk.problem for node in s.nodes.values())


SICK = [
    value for name, value in list(globals().items()) if getattr(value, "__module__", "") == __name__ and name[0] != "_"
]
SCENARIOS = [*BASIC, *SICK]
