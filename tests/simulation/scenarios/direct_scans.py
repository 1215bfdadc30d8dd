"""Scans and counts that go straight to a node, whose shard changes between two of their requests."""

import asyncio

from shardkv import AsyncClient, Client
from shardkv.client.core.calls import CountCall
from shardkv.client.core.direct import CALLS_BEFORE_DIRECT
from shardkv_node.reads import long_calls
from tests.simulation.story import Story, expect
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, Shape

PREFIX = b"{scanned}"
KEYS = [PREFIX + b"%05d" % number for number in range(long_calls.COUNT_STEPS * long_calls.STEP_ROWS + 100)]
"""More than a node counts for one request, and than the first page of a scan has."""


def _split(story, shard):
    at = KEYS[len(KEYS) - 50] if story.cluster.shape.partition == "range" else None
    story.admin.wait_job(story.admin.split_shard(shard.id, at=at).id, timeout=30)


def _move(story, shard):
    target = min({*story.cluster.nodes} - {shard.node})
    story.admin.wait_job(story.admin.move_shard(shard.id, target).id, timeout=30)


def _fail_over(story, shard):
    story.faults.kill(shard.node, 8)


def _freeze(story, shard):
    story.faults.pause(shard.node, 8)


def _change_in_mid_scan(change, **shape):
    story = Story(Shape(nodes=3, shards=1, **shape))
    story.clients.stop()
    loop = scheduler.Loop("scanner")
    db = Client(ROUTERS, timeout=20)
    async_db = AsyncClient(ROUTERS, timeout=20)

    def wait(coroutine):
        task = loop.create_task(coroutine)
        story.wait(task.done, seconds=30)
        return task.result()

    async def take(scan, count):
        return [await anext(scan) for _ in range(count)]

    db.put_many(dict.fromkeys(KEYS, b"v" * 20))
    for _ in range(CALLS_BEFORE_DIRECT + 10):
        db.get(KEYS[0])
        wait(async_db.get(KEYS[0]))
        wait(asyncio.sleep(0.02))

    # The first request of each goes to the node, so it does not wait for the routers.
    started_at = scheduler.peek()
    for router in ("router-1", "router-2"):
        story.faults.pause(router, 1)
    forward = db.scan(prefix=PREFIX)
    forward_rows = [next(forward)]
    backward = async_db.scan(prefix=PREFIX, reverse=True)
    backward_rows = wait(take(backward, 1))
    count = CountCall(PREFIX, PREFIX + b"~", partial=False)
    db._transport.exchange([count], 20, scheduler.peek() + 20)
    cursor = forward.cursor
    expect(scheduler.peek() < started_at + 0.5, "A scan or count within one shard passes a router.")

    change(story, story.cluster.topology.keyspaces["default"].shards[0])
    db._run([count], None)
    expect(count.result.count == len(KEYS), f"A count of {len(KEYS)} keys returns {count.result.count}.")
    forward_rows += forward
    backward_rows += wait(take(backward, len(KEYS) - 1))
    expect([key for key, _ in forward_rows] == KEYS, "A scan misses or repeats keys.")
    expect([key for key, _ in backward_rows] == KEYS[::-1], "A reverse scan misses or repeats keys.")
    expect([*db.scan(prefix=PREFIX, cursor=cursor, keys_only=True)] == KEYS[1:], "A cursor misses or repeats keys.")
    db.delete_range(prefix=PREFIX)
    db.close()
    wait(async_db.close())
    return story


def range_shard_is_split_in_mid_scan():
    return _change_in_mid_scan(_split, replicas=1, partition="range")


def hash_shard_is_split_in_mid_scan():
    return _change_in_mid_scan(_split, replicas=1, partition="hash")


def shard_is_moved_in_mid_scan():
    return _change_in_mid_scan(_move, replicas=1)


def primary_dies_in_mid_scan():
    return _change_in_mid_scan(_fail_over, replicas=3)


def primary_freezes_in_mid_scan():
    return _change_in_mid_scan(_freeze, replicas=3)


def _change_between_short_pages(change, replicas, partition="hash"):
    story = Story(Shape(nodes=3, shards=4, replicas=replicas, partition=partition))
    story.clients.stop()
    loop = scheduler.Loop("scanner")
    db = Client(ROUTERS, timeout=20)
    async_db = AsyncClient(ROUTERS, timeout=20)
    keys = [b"page:%02d" % number for number in range(40)]

    async def async_page():
        return [key async for key in async_db.scan(prefix=b"page:", limit=20, reverse=True, keys_only=True)]

    def wait(coroutine):
        task = loop.create_task(coroutine)
        story.wait(task.done, seconds=30)
        return task.result()

    def check_pages():
        expect([*db.scan(prefix=b"page:", limit=20, keys_only=True)] == keys[:20], "A page misses or repeats keys.")
        expect(wait(async_page()) == keys[:19:-1], "A reverse page misses or repeats keys.")
        if partition == "hash":
            counts = db.count(prefix=b"page:"), wait(async_db.count(prefix=b"page:"))
            expect(counts == (len(keys),) * 2, f"Counts of {len(keys)} keys return {counts}.")

    def shard_of(key):
        return story.cluster.topology.keyspaces["default"].shard_for(key)

    db.put_many(dict.fromkeys(keys, b"v"))
    if partition == "range":  # each page starts in one shard, and ends with it
        story.admin.wait_job(story.admin.split_shard(shard_of(keys[20]).id, at=keys[20]).id, timeout=30)
    for _ in range(CALLS_BEFORE_DIRECT + 10):
        check_pages()
        wait(asyncio.sleep(0.02))

    started_at = scheduler.peek()
    for router in ("router-1", "router-2"):
        story.faults.pause(router, 1)
    check_pages()
    expect(scheduler.peek() < started_at + 0.5, "A short page over several shards passes a router.")

    change(story, shard_of(keys[0]))
    check_pages()
    db.delete_range(prefix=b"page:")
    db.close()
    wait(async_db.close())
    return story


def shard_is_split_between_short_pages():
    return _change_between_short_pages(_split, replicas=1)


def primary_freezes_between_short_pages():
    return _change_between_short_pages(_freeze, replicas=3)


def first_range_shard_is_split_between_short_pages():
    def split(story, shard):
        story.admin.wait_job(story.admin.split_shard(shard.id, at=b"page:07").id, timeout=30)

    return _change_between_short_pages(split, replicas=1, partition="range")


def primary_of_the_first_range_shard_dies_between_short_pages():
    return _change_between_short_pages(_fail_over, replicas=3, partition="range")
