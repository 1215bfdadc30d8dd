"""A node runs, but its disk is full or slow, or its clock steps."""

import asyncio
import re
from functools import partial

from shardkv import AsyncClient, Client
from tests.simulation.story import FOREVER_S, Story, expect
from tests.simulation.workloads.operations import attempt
from tests.simulation.world import network, scheduler
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import run

HANDOVER_S = 10


def _copies_on(cluster, node):
    shards = cluster.topology.shards.values()
    return {(shard.id, replica.since) for shard in shards for replica in shard.replicas if replica.node == node}


def _steps_aside(field, value, normal):
    story = Story(Shape(shards=3))
    cluster, disk = story.cluster, story.cluster.machines["node-1"].disk
    run(1)
    setattr(disk, field, value)
    run(HANDOVER_S)
    started_at, revision, copies = scheduler.peek(), cluster.topology.revision, _copies_on(cluster, "node-1")
    expect(all("node-1" not in shard.isr for shard in cluster.topology.shards.values()), "node-1 is still in sync.")
    expect(
        any("node-1" in text and "disk" in text for text in story.admin.status().advice), "No advice names the disk."
    )
    run(15)
    given_up = copies - _copies_on(cluster, "node-1") if field == "room" else ()  # each takes one change (S7)
    expect(cluster.topology.revision <= revision + len(given_up), "The shards keep changing.")
    story.expect_no_failures(since=started_at + 4)
    setattr(disk, field, normal)
    story.admin.wait_ready(timeout=60)
    return story


def disk_below_its_reserve():
    return _steps_aside("room", 4 << 20, None)


def disk_without_a_free_byte():
    return _steps_aside("room", 0, None)


def disk_with_syncs_of_one_second():
    return _steps_aside("slow_s", 1.0, 0)


def disk_with_syncs_of_two_seconds():
    return _steps_aside("slow_s", 2.0, 0)


def all_disks_are_slow():
    story = Story(Shape(shards=3))
    story.clients.stop()
    for name in story.cluster.nodes:
        story.cluster.machines[name].disk.slow_s = 0.6
    for _ in range(3):
        story.write_everywhere()
    for name in story.cluster.nodes:
        story.cluster.machines[name].disk.slow_s = 0
    return story


def reads_continue_when_the_followers_are_full():
    story = Story(Shape(shards=1))
    story.clients.takes_locks = False  # reads wait for a stuck write that depends on a TTL (S6)
    story.write_everywhere()
    for name in story.replicas_of_first_shard()[1:]:
        story.cluster.machines[name].disk.room = 1 << 20
    run(8)
    story.clients.read_everything("default")
    for name in story.cluster.nodes:
        story.cluster.machines[name].disk.room = None
    return story


def clock_steps_while_connections_are_idle():
    story = Story(Shape(shards=3))
    for name, step_s in (("node-1", 20), ("router-1", 20), ("router-2", -20), ("node-2", -20)):
        run(1)
        story.clients.stop()
        run(6)
        story.cluster.machines[name].clock.offset_s += step_s
        story.clients.quiet = False
    run(2)
    story.expect_no_failures(since=0)
    return story


def logs_give_way_at_the_reserve():
    story = Story(Shape(shards=1, memtable_bytes=1 << 24))
    story.clients.stop()
    with Client(ROUTERS) as db:
        for _ in range(8):
            db.put("large", bytes([1]) * 100_000)
        db.delete("large")
    machine = story.cluster.machines["node-1"]
    machine.disk.room = 4 << 20
    run(6)
    logs = [*machine.directory.glob("store/wal/*"), *machine.directory.glob("replication/*")]
    expect(all(len(log.read_bytes().rstrip(b"\0")) < 100_000 for log in logs), "The full node keeps its logs.")
    machine.disk.room = None
    return story


def error_names_the_full_disk_of_a_learner():
    story = Story(Shape(shards=1))
    story.clients.stop()
    _, dead, full = story.replicas_of_first_shard()
    story.cluster.machines[full].disk.room = 1 << 20
    story.wait(lambda: full not in story.cluster.topology.shards[1].isr)
    story.write_everywhere()
    story.faults.kill(dead, FOREVER_S)
    run(3)
    # The last attempt has little time. If its message is slow, the error can only name that.
    with Client(ROUTERS, timeout=2) as db, network.without_slow_messages():
        for call in (partial(db.get, "key"), db.count):
            error = str(attempt(call))
            expect(re.search(f"Node {full}: .*disk", error), f"The error does not name the disk: {error}")
    story.cluster.machines[full].disk.room = None
    return story


def full_node_loses_its_last_replica():
    story = Story(Shape(shards=1))
    story.clients.stop()
    disk = story.cluster.machines[full := story.replicas_of_first_shard()[-1]].disk
    disk.room = 1 << 20
    story.wait(lambda: full not in story.cluster.topology.shards[1].isr)
    story.admin.wait_job(story.admin.set_replicas("default", 1).id, timeout=20)
    run(3)
    disk.room = None
    return story


def ranges_wait_idly_for_a_slow_write_to_an_expired_key():
    """They once tried again without a pause, which took all the time of the node (P14)."""
    story = Story(Shape(nodes=1, replicas=1, shards=1))
    story.clients.stop()
    machine, tries = story.cluster.machines["node-1"], []
    gate = machine.process._service._gate

    def is_too_early(tablets, check=gate.is_too_early):
        tries.append(check(tablets))
        return tries[-1] and len(tries) < 1000

    async def calls():
        db = AsyncClient(ROUTERS)
        machine.disk.slow_s = 0.4
        for _ in range(3):  # the node moves its syncs to a thread
            await db.put("other", "v")
        version = await db.put("lease", "v", ttl=0.6)
        renewal = asyncio.create_task(db.put("lease", "v", if_version=version))
        await asyncio.sleep(0.3)
        await asyncio.gather(renewal, db.count(), anext(aiter(db.scan())))
        machine.disk.slow_s = 0

    gate.is_too_early = is_too_early
    task = scheduler.Loop("renewer").create_task(calls())
    story.wait(task.done), task.result()
    # Usually 2, but the network now and then delays a request until the write is over.
    expect(1 <= sum(tries) < 10, f"The node has found {sum(tries)} steps too early.")
    return story
