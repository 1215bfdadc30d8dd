"""The operator has backups, or last night's copy of a directory, and the advice must bring back all that they have."""

from shardkv import Client
from tests.simulation.story import FOREVER_S, Story, expect
from tests.simulation.workloads.operations import attempt
from tests.simulation.workloads.operator import Operator, lose_original
from tests.simulation.workloads.safekeeping import KEYS, Safekeeping
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import rng, run


def _with_backups(shape, *, follows):
    story = Story(shape)
    story.operations.safekeeping = kept = Safekeeping(story.cluster, follows=follows)
    for _ in range(3):
        kept.write(KEYS)
        kept.store()
    return story, kept


def _restart(story, name):
    start_id = story.cluster.topology.nodes[name].start_id
    story.faults.kill(name, 0.1)
    story.wait(lambda: story.cluster.topology.nodes[name].start_id != start_id)
    run(2)


def _take_advice(story):
    story.faults.heal()
    story.clients.stop()
    Operator(story.cluster, story.operations).make_ready()


def only_copies_are_lost_and_their_shards_reshaped():
    story, kept = _with_backups(Shape(nodes=2, replicas=1, shards=2), follows=rng.random() < 0.7)
    story.faults.lose_machine("node-2", FOREVER_S)
    run(6)
    story.operate("recover")
    for operation in ("merge_shards", "split_shard"):
        kept.work()
        story.operate(operation)
        run(2)
    _take_advice(story)
    expect(kept.put_back, "The advice does not lead to a restore.")
    return story


def node_fails_while_lost_shards_return_as_files():
    """The shards have moved or split since the loss, and programs keep working in them."""
    replicas = rng.choice([1, 3])
    story, kept = _with_backups(Shape(nodes=3, replicas=replicas, shards=2), follows=rng.random() < 0.5)
    for name in story.replicas_of_first_shard():
        story.faults.lose_disk(name, 1)
    run(8)
    story.operate("recover")
    run(5)
    story.operate(rng.choice(["move_shard", "split_shard"]))
    run(3)
    steps = ["restore.fetched", "restore.installed", "owner.last_rows", "owner.staged", "owner.commit", "owner.adopt"]
    fault = rng.choice(["kill", "power_loss", "pause"])
    story.faults.ambush([rng.choice(steps)], lambda name: scheduler.after(0, story.faults.strike, fault, name, 1))
    attempt(kept.restore_lost)
    _take_advice(story)
    expect(kept.put_back, "The lost keys were not put back.")
    return story


def second_loss_takes_the_keys_that_were_put_back():
    """The only backup since the first loss lacks its keys."""
    return _lose_twice(follows=False)


def second_loss_comes_before_the_next_moment():
    """The last moment lacks the keys of the first loss."""
    return _lose_twice(follows=True)


def _lose_twice(*, follows):
    story, kept = _with_backups(Shape(nodes=3, replicas=1, shards=1), follows=follows)
    for is_first in (True, False):
        story.faults.lose_machine(story.replicas_of_first_shard()[0], FOREVER_S)
        run(6)
        story.operate("recover")
        run(1)
        if is_first:
            kept.store()
            kept.restore_lost()
    return story


def restore_of_lost_keys_is_interrupted_between_two_backups():
    story = second_loss_takes_the_keys_that_were_put_back()
    story.operations.safekeeping.interrupt_restore_lost()
    return story


def shard_continues_from_a_replica_that_was_behind():
    """It has stale values and deleted keys, which the backup must replace."""
    story, kept = _with_backups(Shape(shards=1), follows=rng.random() < 0.5)
    story.cluster.take_down("node-3")
    run(5)
    for _ in range(2):
        kept.write(KEYS)
        kept.store()
    for name in ("node-1", "node-2"):
        story.faults.lose_disk(name, 1)
    story.cluster.bring_up("node-3")
    return story


def second_loss_takes_a_replica_that_was_behind():
    """The last state before it has stale values, which must not hide those from before the first loss."""
    story = shard_continues_from_a_replica_that_was_behind()
    for lost in (["node-1", "node-2"], story.cluster.nodes):
        if "node-3" in lost:
            story.operations.safekeeping.store()
            for name in lost:
                story.faults.lose_disk(name, 1)
        run(8)
        story.operate("recover")
        run(5)
    return story


def only_last_nights_copy_of_a_directory_is_left():
    story = Story(Shape(nodes=2, replicas=1, shards=2))
    cluster = story.cluster
    while len(cluster.copies.held_by("node-1")) < 3:
        story.write_everywhere()
    story.clients.stop()
    run(2)
    snapshot = cluster.save_directory("node-1")
    _restart(story, "node-1")
    story.write_everywhere()
    cluster.replace_directory("node-1", snapshot)
    lose_original(cluster, "node-1")
    cluster.start("node-1")
    _take_advice(story)
    with Client(ROUTERS) as db:
        marks = [mark for _, mark in snapshot[1]]
        expect(all(db.get_many(marks).values()), "The advice gives up the old copy.")
    return story
