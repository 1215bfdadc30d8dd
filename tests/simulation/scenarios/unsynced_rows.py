"""With one copy and a durability other than `always`, no backup or standby is ahead of the source's disk."""

from contextlib import suppress

from shardkv import Client, OutcomeUnknown, TryAgain
from shardkv.backup.consistent_snapshot import take_snapshot
from tests.simulation.sites import Sites, check_sum
from tests.simulation.story import Story, expect
from tests.simulation.workloads.following import FOLLOWED
from tests.simulation.workloads.operations import attempt
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import rng, run


def _begin():
    story = Story(Shape(nodes=1, replicas=1, shards=1, durability="os"))
    story.clients.stop()
    return story


def _cut_power(cluster):
    cluster.take_down("node-1")
    cluster.machines["node-1"].disk.settle(keep=0)
    cluster.bring_up("node-1"), run(3)


def power_fails_after_a_backup():
    story = _begin()
    with Client(ROUTERS, timeout=10) as db:
        db.put("unsynced", "value")
        story.admin.create_backup(FOLLOWED)
        _cut_power(story.cluster)
        expect(db.pop("unsynced"), "The backup has a row that the power loss took.")
    return story


def power_fails_after_a_restore_point():
    story = _begin()
    with Client(ROUTERS, timeout=10) as db:
        db.put("unsynced", "value")
        take_snapshot(story.admin._for_backup(0, None), ["default"], is_restore_point=True).close()
        _cut_power(story.cluster)
        expect(db.pop("unsynced"), "The restore point includes a row that the power loss took.")
    return story


def power_fails_at_random_at_both_sites():
    """In the end, the standby equals what its source has kept. So does a new one, from the last backup."""
    s = Sites(east_durability=rng.choice(["os", "os", "interval"]), durability=rng.choice(["os", "interval"]))
    for _ in range(4):
        if is_follow_down := rng.random() < 0.6:  # or its reads would sync the writes
            s.east.follower.kill()
        with suppress(TryAgain, OutcomeUnknown):
            s.transfer(s.east.db), run(rng.choice([0, 2, 2]))  # the last steps of a commit sync the log too
            s.east.db.put_many({f"key:{rng.randrange(30)}": rng.randbytes(4) for _ in range(6)})
            s.east.db.delete(f"key:{rng.randrange(30)}")
            if rng.random() < 0.6:
                s.east.admin.create_backup(s.east.location)
        run(rng.choice([0, 0.1, 1]))
        site = rng.choice([s.east, s.east, s.west])
        site.faults.strike(rng.choice(["power_loss", "blackout"]), rng.choice(site.cluster.nodes), 0.2)
        if is_follow_down:
            s.east.follow()
        run(rng.uniform(0, 2))
    s.east.come_back(), s.west.come_back()
    s.expect_equal(s.west), s.expect_equal(s.add_north(s.east))
    check_sum(s.east.db.scan(), "The source")
    return s


def _fill_disk(story, db):
    """Leave an unsynced row on a node that has failed to write, and keeps running for reads. Returns its disk."""
    disk = story.cluster.machines["node-1"].disk
    db.put("unsynced", "value")
    story.cluster.had_full_disk, disk.room = True, 0
    expect(attempt(db.put, "refused", "value"), "The full disk has taken a write.")
    run(2)
    return disk


def backup_of_a_node_whose_disk_takes_no_writes():
    story = _begin()
    with Client(ROUTERS, timeout=10) as db:
        disk = _fill_disk(story, db)
        expect(not attempt(story.admin.create_backup, FOLLOWED), "A full node cannot be backed up.")
        disk.room = None
        _cut_power(story.cluster)
        expect(db.pop("unsynced"), "The backup has a row that the power loss took.")
    return story


def backup_of_a_node_whose_disk_cannot_sync_either():
    story = _begin()
    with Client(ROUTERS, timeout=10) as db:
        disk = _fill_disk(story, db)
        disk.fails = lambda operation, path: operation == "sync"
        expect(attempt(story.admin.create_backup, FOLLOWED), "The backup has a row that is not on the disk.")
        disk.room = disk.fails = None
        run(5), db.delete("unsynced")
    return story
