"""The users of a queue."""

from functools import partial
from types import SimpleNamespace

from shardkv import Client, LeaseLost
from shardkv.backup.background import BackgroundCall
from tests.simulation.story import Story, expect
from tests.simulation.workloads.load import Load
from tests.simulation.workloads.operations import attempt
from tests.simulation.workloads.queue_rounds import Rounds
from tests.simulation.workloads.queues import SPLIT_KEY
from tests.simulation.world import network, scheduler
from tests.simulation.world.cluster import ROUTERS, Shape


def _use_a_queue(shape):
    story = Story(shape)
    story.cluster.is_strict, story.cluster.progress.is_checked = False, True
    story.load = Load(story, pause_s=0.01, has_ttls=True)
    story.load.use_a_queue()
    for fault in "lose_replies", "kill":
        scheduler.run(2.5)
        story.faults.strike(fault, story.replicas_of_first_shard()[0], 0.5)
    scheduler.run(2.5)
    return story


def slow_transaction_puts_jobs():
    story = Story(Shape(shards=2))
    with Client(ROUTERS) as db:
        queue = db.queue("prices")
        with db.transaction() as tx:
            id = tx.queue("prices").put_unique("second", unique="tea", unique_while="waiting")
            tx.queue("prices").put("third")
            queue.put("first")
            scheduler.run(0.01)
        expect(queue.put("again", unique="tea", unique_while="waiting") == id, "A job has lost its unique key.")
        order = [job.payload for job in queue.take_many(3)]
        expect(order == ["first", "second", "third"], f"Jobs start before those of an earlier commit: {order}")
    return story


def rivals_take_jobs_while_replies_are_lost():
    story = Story(Shape(shards=1))
    story.clients.stop()
    story.cluster.is_strict = False
    rounds = Rounds(story, expect, timeout_s=5)
    is_over = False
    task = scheduler.Loop("rounds").create_task(rounds.run(lambda: is_over, 0.001))
    scheduler.run(2)
    network.lost_replies.update(dict.fromkeys(story.cluster.nodes, 0.15))
    scheduler.run(10)
    network.lost_replies.clear()
    is_over = True
    story.wait(task.done)
    return story


def take_comes_behind_one_that_fails():
    """Both wait for the disk, so the failing one has chosen the only job when the other one looks."""
    story = Story(Shape(nodes=1, replicas=1, shards=1, sync_s=0.05))
    story.clients.stop()
    db = Client(ROUTERS)
    queue = db.queue("jobs")
    for _ in range(3):
        queue.put_many(["lost", "ready"])
        lost = queue.take()
        queue.cancel(lost.id, running=True)
        writing = BackgroundCall(partial(db.put, "filler", ""))
        scheduler.run(0.005)
        failing = BackgroundCall(partial(attempt, partial(queue.take_many, 1, finish=[lost])))
        scheduler.run(0.005)
        expect(queue.take() is not None, "The only job was not handed out.")
        expect(isinstance(failing.result(), LeaseLost), "A cancelled job was finished.")
        writing.result()
    return story


def slow_rounds_on_a_steady_cluster():
    """Only there must a worker that waits get its job in time."""
    story = Story(Shape(shards=1, replicas=1))
    story.clients.stop()
    story.cluster.progress.is_checked = True
    scheduler.run(1.5)
    end = scheduler.peek() + 1.5
    rounds = Rounds(story, expect, timeout_s=5).run(lambda: scheduler.peek() > end, 0.05, has_slow_ones=True)
    story.wait(scheduler.Loop("rounds").create_task(rounds).done)
    return story


def worker_outlasts_flushes_that_fail():
    """The node blocks writes with a StorageError, until a flush succeeds."""
    story = Story(Shape(nodes=1, replicas=1, shards=1, memtable_bytes=16 << 10))
    story.clients.stop()
    db, disk, handled = Client(ROUTERS), story.cluster.machines["node-1"].disk, []
    queue, stop = db.queue("jobs"), SimpleNamespace(is_set=lambda: bool(handled))
    queue.put("job")
    disk.fails = lambda operation, path: "/tables/" in path
    while attempt(db.put, "filler", bytes(10_000)) is None:
        pass
    scheduler.after(1, setattr, disk, "fails", None)
    expect(attempt(partial(queue.work, handled.append, stop=stop)) is None, "A worker has ended in an outage.")
    return story


def workers_share_a_queue():
    return _use_a_queue(Shape(shards=1))


def workers_share_a_queue_that_spans_shards():
    return _use_a_queue(Shape(shards=2, partition="range", split_at=(SPLIT_KEY,)))
