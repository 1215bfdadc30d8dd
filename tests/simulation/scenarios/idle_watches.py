"""Waiting is free (W34, W35). These count writes and calls over minutes of virtual time."""

import asyncio
from collections import Counter

from shardkv import AsyncClient, Client
from shardkv_node.engine.writes import history_rows
from shardkv_node.watch import history_manager
from shardkv_node.watch.history_io import HistoryIO
from shardkv_node.watch.service import WatchService
from tests.simulation.story import FOREVER_S, Story, expect
from tests.simulation.workloads.watchers import Watched
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import run

READERS = 12


def _story(**shape):
    """Return a story without other programs, a client, and the counts of the nodes' upkeep writes and WATCH calls."""
    history_manager.FIRST_MINUTE_MS, counts = 0, Counter()

    def counted(method):
        def call(*args, **options):
            counts[method.__name__] += 1
            return method(*args, **options)

        return call

    HistoryIO.write, WatchService.handle = counted(HistoryIO.write), counted(WatchService.handle)
    story = Story(Shape(**shape))
    story.check_watchers()
    story.clients.stop()
    return story, Client(ROUTERS, timeout=10), counts


def _start_waiters(woken):
    """Start readers of logs, and one waiter of each other kind. Each adds its name to `woken` at its first event."""

    async def first_of(opening):
        async with await opening as events:
            await anext(aiter(events))

    async def wait(name, waiting):
        await waiting
        woken.add(name)

    async def wait_all():
        async with AsyncClient(ROUTERS, timeout=10) as db:
            await asyncio.gather(
                *(wait(number, db.log(f"room-{number}").read(wait=None)) for number in range(READERS)),
                wait("watch", first_of(db.watch("key", keep=10))),
                wait("topic", first_of(db.subscribe("news", keep=10))),
                wait("queue", db.queue("jobs").take(wait=None)),
            )

    return scheduler.Loop("waiters").create_task(wait_all())


def _wake_all(db, woken):
    for number in range(READERS):
        db.log(f"room-{number}").append("entry")
    db.put("key", "value"), db.topic("news").publish("message"), db.queue("jobs").put("job")
    run(2)
    expect(len(woken) == READERS + 3, f"A waiter has missed its event: only {woken} have one.")


def waiters_of_every_kind_cause_no_writes_and_few_calls():
    """The shard has no room for a range of each, as with thousands of them."""
    history_rows.RANGES_MAX, history_rows._RANGES_LEFT = 8, 7
    story, db, counts = _story(nodes=1, replicas=1, shards=1)
    _start_waiters(woken := set())
    run(45)
    counts.clear()
    run(40)
    expect(not counts["write"], f"Waiting is not free: it causes {counts['write']} writes.")
    expect(counts["handle"] <= READERS + 3, f"Waiting is not free: it causes {counts['handle']} calls.")
    _wake_all(db, woken)
    return story


def open_range_outlives_its_primary_and_ends_after_its_last_use():
    story, db, _ = _story(nodes=3, replicas=3, shards=1)
    wide = Watched(story, keep=10, may_expire=True)
    wide.read(12)
    narrow = Watched(story, b"a", b"b", keep=10)
    story.faults.kill(story.admin.shards("default")[0].node, FOREVER_S)
    wide.read(8), narrow.read(1), wide.suspend()
    expect(not wide.expired, "A cursor expired in a failover.")
    narrow.read(70)
    ranges = [each.start for each in story.admin.history()]
    expect(ranges == [b"a"], f"A range is recorded without a watch, or is not for one: {ranges}.")
    db.put("a", "event")
    expect(narrow.read() == [("put", b"a")], "A watcher got a gap.")
    return story
