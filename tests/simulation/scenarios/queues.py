"""The users of a queue."""

from tests.simulation import scheduler
from tests.simulation.cluster import Shape
from tests.simulation.load import Load
from tests.simulation.queues import SPLIT_KEY
from tests.simulation.story import Story


def _use_a_queue(shape):
    story = Story(shape)
    story.cluster.is_strict, story.cluster.progress.is_checked = False, True
    story.load = Load(story, ledgers=[], crowds=[], pause_s=0.015, has_ttls=True, has_queue=True)
    for fault in "lose_replies", "kill":
        scheduler.run(2.5)
        story.faults.strike(fault, story.replicas_of_first_shard()[0], 0.5)
    scheduler.run(2.5)
    return story


def workers_share_a_queue():
    return _use_a_queue(Shape(shards=1))


def workers_share_a_queue_that_spans_shards():
    return _use_a_queue(Shape(shards=2, partition="range", split_at=(SPLIT_KEY,)))
