"""The users of topics."""

import asyncio

from tests.simulation.story import Story, expect
from tests.simulation.workloads.load import Load
from tests.simulation.workloads.programs import Program
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import Shape
from tests.simulation.world.redis_connection import RedisConnection


def _use_topics(shape):
    story = Story(shape)
    story.cluster.is_strict = False
    story.cluster.progress.is_checked = True
    story.load = Load(story, pause_s=0.01, has_ttls=True)
    story.load.use_topics()
    scheduler.run(1.5)
    return story


def subscribers_miss_nothing_in_a_failover():
    story = _use_topics(Shape(shards=2))
    for fault in "lose_replies", "kill", "kill_router":
        story.faults.strike(fault, story.replicas_of_first_shard()[0], 2)
        scheduler.run(3)
    story.operate("split_shard")
    scheduler.run(1)
    expect(not story.load.topic_users.gaps, "A subscription has a gap, although no history was lost.")
    return story


def subscriber_joins_a_feed_that_lags():
    """A router shares one watch among its subscribers, and polls a busy topic only every few milliseconds."""
    story = Story(Shape(shards=1))

    async def join_after_each_burst():
        first, publisher = RedisConnection(["router-1"]), RedisConnection(["router-1"])
        await first.call("SUBSCRIBE", "news")
        db = Program(is_blocking=False, timeout=10).db
        for _ in range(5):
            late = RedisConnection(["router-1"])
            await late.call("PING")
            await asyncio.gather(*(db.topic("news").publish("old") for _ in range(100)))
            await db.topic("news").publish("old")
            await late.call("SUBSCRIBE", "news")
            await publisher.call("PUBLISH", "news", "new")
            expect((await late.read_push(10))[-1] == b"new", "A message is older than its subscription.")
            late.close()

    task = scheduler.Loop("joiner").create_task(join_after_each_burst())
    story.wait(task.done)
    task.result()
    return story


def subscribers_learn_of_a_gap():
    story = _use_topics(Shape(shards=1))
    for _ in range(3):
        for each in story.admin.history():
            story.admin.free_history(each.id)
        scheduler.run(1)
    return story
