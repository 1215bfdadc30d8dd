"""The room that shards take, and a disk that is full while another node is absent."""

from shardkv import Client
from tests.simulation.story import FOREVER_S, Story, expect
from tests.simulation.workloads.balance import SETTINGS
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import run


def _frees_a_disk(replicas):
    story = Story(Shape(nodes=4, replicas=replicas, shards=4), **SETTINGS)
    cluster, disk = story.cluster, story.cluster.machines["node-2"].disk
    story.clients.stop()
    story.write_everywhere()
    before = len(cluster.topology.shards.held_by("node-2"))
    story.faults.kill("node-1", FOREVER_S)
    run(7)
    disk.room = 4 << 20
    has_left = run(30, lambda: len(cluster.topology.shards.held_by("node-2")) < before)
    expect(has_left, "No shard leaves a full disk while another node is absent.")
    disk.room = None
    return story


def full_disk_is_freed_beside_an_absent_node():
    return _frees_a_disk(replicas=1)


def full_disk_is_freed_of_shards_that_lack_a_replica():
    return _frees_a_disk(replicas=3)


def shards_report_what_they_take_on_disk():
    """That is after compression, and with the hidden rows, which a copy carries too."""
    story = Story(Shape(nodes=1, replicas=1, shards=2))
    story.clients.stop()
    with Client(ROUTERS) as db:
        db.put_many({f"key:{number}": "value" * 1000 for number in range(40)})
    story.admin.compact()
    run(3)
    report = story.cluster.machines["node-1"].process._reporter.report()
    stored_bytes = sum(shard.stored_bytes for shard in report.shards)
    expect(report.stored_bytes <= stored_bytes < 20_000, f"The shards take {report.stored_bytes}, not {stored_bytes}.")
    return story
