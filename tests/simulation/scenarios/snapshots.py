"""A barrier meets what T17 and T18 protect it from, and a snapshot meets what ends it."""

import msgspec

from shardkv import Client
from shardkv.errors import DiskFull, ShardKVError, SnapshotLost
from shardkv.wire.frames import Read
from shardkv.wire.messages import Op, raw
from shardkv.wire.snapshot import BarrierPlan, BarrierShard, EndBarrier, InSnapshot, OpenSnapshot, SnapshotName
from shardkv.wire.transactions import ClaimKind, ClaimRequest
from shardkv_node.transactions.offline import unfinished_transactions
from tests.simulation.stage import Sender, Stage, put
from tests.simulation.story import FOREVER_S, expect
from tests.simulation.workloads.operations import LOCATION
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import run


def _open(sender, deadline_ms=None):
    return sender.call(Op.OPEN_SNAPSHOT, OpenSnapshot(b"", None, 60_000), deadline_ms)


def _read(sender, opened, *keys):
    """Return the values, or the error."""
    message = InSnapshot(msgspec.convert(opened.wait(), SnapshotName), raw(Read(0, 0, 0, None, [*keys])))
    answer = sender.call(Op.IN_SNAPSHOT, message).wait()
    return answer if isinstance(answer, ShardKVError) else answer[3]


def _pins(s):
    return sum(each.process._snapshots.status()["open"] for name, each in s.cluster.machines.items() if "node" in name)


def _unfinished(s, key):
    machine = s.cluster.machines[s.node_of(key)]
    return [*unfinished_transactions(machine.process._vfs, str(machine.directory / "store"))]


def snapshot_comes_between_commit_and_finish():
    s = Stage()
    s.commit_without_finish(0.3, {s.a: put(b"1"), s.b: put(b"1")})
    expect(_read(s.db, _open(s.db), s.a, s.b) == [b"1", b"1"], "A snapshot has half a transaction.")
    return s.end()


def backup_comes_between_commit_and_finish():
    s = Stage()
    s.commit_without_finish(1.2, {s.a: put(b"1"), s.b: put(b"1")})
    [record], [part] = _unfinished(s, s.a), _unfinished(s, s.b)
    expect(
        (record["what"], part["keys"], part["attempt"]) == ("commit record", [s.b.decode()], record["attempt"]), part
    )
    s.admin.create_backup(LOCATION)
    s.expect_no_locks()
    expect(not _unfinished(s, s.b), "`store inspect` shows a part that has finished.")
    s.admin.restore_backup(LOCATION, as_name="copy")
    with Client(ROUTERS, keyspace="copy") as db:
        expect(db.get(s.a) == db.get(s.b) == b"1", "A backup has half a transaction.")
    for name in s.cluster.nodes:
        store = s.cluster.machines[name].process._store
        ids = [shard.id for shard in s.cluster.topology.keyspaces["copy"].shards if shard.node == name]
        tablets = [store.tablets.find(s.cluster.machines[name].process._ownership.period_of(id).tablet) for id in ids]
        expect(all(tablet.records is None for tablet in tablets), "A backup has hidden rows.")
    s.admin.drop_keyspace("copy")
    return s.end()


def _writes_while_a_pin_is_late(s, late_s, before=lambda writer: None):
    """`a` is written and then `b`, while the barrier has reached only the node of `a`."""
    writer = Sender("router-2")
    first = before(writer)
    s.faults.cut_links([("router-1", s.node_of(s.b))], late_s)
    opened = _open(s.db)
    run(0.02)
    assert (first or writer.write(s.a, b"1")).succeeds
    writer.put(s.b, b"1")
    expect(_read(s.db, opened, s.a, s.b) != [None, b"1"], "A snapshot shows two moments.")
    return s.end()


def pin_is_late():
    return _writes_while_a_pin_is_late(Stage(), 0.45)


def pin_is_later_than_the_others_wait():
    return _writes_while_a_pin_is_late(Stage(), 0.85)


def barrier_meets_a_group_in_flight():
    s = Stage(3)

    def start_slow_write(writer):
        s.faults.cut_links([(s.node_of(s.a), s.node_of(s.c))], 0.1)
        sent = writer.write(s.a, b"1")
        run(0.02)
        return sent

    return _writes_while_a_pin_is_late(s, 0.45, start_slow_write)


def barrier_meets_a_reservation():
    s = Stage()
    assert s.db.call(Op.CLAIM, ClaimRequest(ClaimKind.RESERVATION, bytes(24), [], [], [s.a], [], 2000)).succeeds
    expect(_open(s.db, deadline_ms=1000).succeeds, "A barrier waits for a reservation.")
    return s.end()


def deposed_primary_takes_a_barrier():
    s = Stage(3)
    old = s.shard_of(s.b)
    peer, name = Sender(old.node, "router"), SnapshotName(b"", None, bytes(16))
    others = [each for each in s.cluster.machines if each != old.node]
    s.faults.cut_links([(old.node, other)[::way] for other in others for way in (1, -1)], FOREVER_S)
    loop, shards = s.cluster.machines[old.node].loop, [BarrierShard(old.id, old.epoch, old.node, old.start, old.stop)]
    loop.pause()
    s.story.wait(lambda: s.node_of(s.b) != old.node)
    run(0.5)
    s.db.put(s.b, b"new")
    peer.call(Op.CUT, BarrierPlan(name, "default", "hash", 1000, shards))
    run(0.3)
    loop.held.sort(key=lambda handle: getattr(handle.call, "__name__", "") != "deliver")  # before its timers
    loop.resume()
    run(0.01)
    expect(not peer.call(Op.END_CUT, EndBarrier(name.id)).succeeds, "A deposed primary confirms a barrier.")
    s.faults.heal()
    return s.end()


def router_dies_during_a_barrier():
    s = Stage()
    writer = Sender("router-2")
    s.faults.cut_links([("router-1", s.node_of(s.b))], 1)
    _open(s.db)
    run(0.05)
    s.faults.kill("router-1", 5)
    sent = writer.write(s.a, b"1")
    expect(run(1, lambda: sent.is_done) and sent.succeeds, "A dead router blocks writes.")
    run(4)
    expect(not _pins(s), "The pins of a dead router remain.")
    return s.end()


def snapshots_without_end_leave_writers_most_of_the_time():
    s = Stage()
    writer, slow = Sender("router-2"), 0
    s.faults.pause(s.node_of(s.b), 20)
    for _ in range(36):
        _open(s.db, deadline_ms=1500)
        run(0.05)
        sent = writer.write(s.a, b"1")
        slow += not run(0.3, lambda sent=sent: sent.is_done)
        run(0.4)
    expect(slow < 10, f"Snapshots have held up {slow} of 36 writes.")
    return s.end()


def snapshot_after_a_patient_one_met_a_frozen_node():
    """A long hold that waits for a frozen node would use up the share of the other nodes for the next 13 seconds."""
    s = Stage(3)
    s.faults.pause(s.node_of(s.b), 10)
    _open(s.db, deadline_ms=60_000)
    run(6)
    opened = _open(Sender("router-2"), deadline_ms=1000)
    expect(opened.succeeds, f"A snapshot is refused long after a failover: {opened.wait()!r}")
    return s.end()


def disk_fills_or_node_stops_under_a_snapshot():
    s = Stage(3)
    opened = _open(s.db)
    assert _read(Sender("router-2"), opened, s.a, s.b) == [None, None]
    s.faults.kill(s.node_of(s.b), 20)
    lost = _read(s.db, opened, s.b)
    expect(isinstance(lost, SnapshotLost) and "is down" in lost.message, f"Without its node: {lost!r}")
    s.faults.heal()
    s.admin.wait_ready(timeout=60)
    opened, disks = _open(s.db), [s.cluster.machines[name].disk for name in s.cluster.nodes]
    assert opened.succeeds
    for disk in disks:
        disk.room = 4 << 20
    s.db.write(s.a, b"1")
    run(4)
    lost = _read(s.db, opened, s.a)
    expect(isinstance(lost, SnapshotLost) and "is full" in lost.message and not _pins(s), f"On a full disk: {lost!r}")
    expect(isinstance(_open(s.db).wait(), DiskFull), "A full disk takes a snapshot.")
    for disk in disks:
        disk.room = None
    return s.end()
