"""Gathered primaries spread in time, at the default intervals, and survive the loss of their node."""

from shardkv import Client
from shardkv_node.shard_changes import shard_reporter
from tests.simulation.story import Story, expect
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import peek, rng, run

SPREAD_S = 3
"""As promised in docs/replication.md."""


def _gathered(**shape):
    story = Story(Shape(shards=6, **shape), gather_primaries=True)
    story.clients.slow_down()
    story.wait(lambda: len(_leading(story)) == 1)
    run(rng.uniform(0, 6))
    return story


def _leading(story):
    return {*story.cluster.topology.shards.per_node}


def busy_gatherer_is_relieved_within_three_seconds():
    story, since = _gathered(), peek()
    (gatherer,) = _leading(story)
    shard_reporter.thread_time = lambda: 0.61 * (peek() - since) * (scheduler.current().name == gatherer)
    expect(run(SPREAD_S, lambda: len(_leading(story)) == 3), "A busy node keeps its primaries.")
    story.expect_no_failures(since)
    return story


def gatherer_that_reads_its_disk_is_relieved_within_three_seconds():
    story = _gathered(engine={"block_cache_bytes": 64 << 10})
    rows = {b"cold-%d" % number: rng.randbytes(2000) for number in range(600)}
    with Client(ROUTERS) as db:
        db.put_many(rows)
        story.admin.compact()
        expect(len(_leading(story)) == 1, "The primaries have spread before any read.")
        for machine in story.cluster.machines.values():
            machine.disk.read_s, machine.disk.cached_s = 0.0005, 0.02
        end = peek() + SPREAD_S
        while peek() < end and len(_leading(story)) < 3:
            db.get_many(rng.sample([*rows], 60))
            run(0.05)
        expect(len(_leading(story)) == 3, "A node that reads much from its disk keeps its primaries.")
        db.delete_many([*rows])
    return story


def frozen_gatherer_is_replaced_and_gets_nothing_back():
    story, since = _gathered(), peek()
    (frozen,) = _leading(story)
    story.faults.pause(frozen, 4)
    expect(run(3, lambda: frozen not in _leading(story)), "The shards of a frozen gatherer are not taken over.")
    story.write_everywhere()
    run(since + 18 - peek())
    expect(len(_leading(story)) == 1 and frozen not in _leading(story), f"The primaries are on {_leading(story)}.")
    return story
