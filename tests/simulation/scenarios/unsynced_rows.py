"""With one copy and a durability other than `always`, no backup has rows that a power loss can still take."""

from shardkv import Client
from shardkv.backup.cut import take_cut
from tests.simulation.story import Story, expect
from tests.simulation.workloads.following import FOLLOWED
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import run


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


def power_fails_after_the_mark_of_a_moment():
    story = _begin()
    with Client(ROUTERS, timeout=10) as db:
        db.put("unsynced", "value")
        take_cut(story.admin._for_backup(0, None), ["default"], is_mark=True).close()
        _cut_power(story.cluster)
        expect(db.pop("unsynced"), "The mark includes a row that the power loss took.")
    return story
