"""Resizes that compete with each other, are interrupted, and lose nodes."""

from contextlib import closing

from shardkv import Admin, errors
from tests.simulation.story import Story, expect
from tests.simulation.workloads.operations import attempt
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import Shape
from tests.simulation.world.scheduler import rng, run


def _story(nodes, replicas=3):
    story = Story(Shape(nodes=nodes, replicas=replicas, shards=6, etcd=rng.random() < 0.5), calls_s=1)
    story.write_everywhere()
    return story


def _members(story):
    return [name for name in story.cluster.nodes if not story.cluster.is_removed(name)]


def resizes_compete_while_the_controller_restarts():
    story = _story(4, rng.choice([1, 3]))
    for sizes in ([6, 6], rng.sample([3, 4, 5], 2), rng.sample([3, 6], 2)):
        with closing(Admin(story.cluster.addresses, timeout=20)) as admin, story.cluster.launching():
            runs = [admin.watch_resize(size, timeout=60) for size in sizes]
            next(runs[0]), run(rng.uniform(0, 0.3)), next(runs[1])
            scheduler.after(rng.uniform(0, 0.5), story.faults.kill_meta, None, 1)
            outcomes = [type(attempt(list, each)) for each in runs]
        loser = type(None) if sizes[0] == sizes[1] else errors.ConditionFailed
        expect(outcomes == [loser, type(None)], f"The resizes to {sizes} ended with {outcomes}.")
        expect(len(_members(story)) == sizes[1], f"The resizes to {sizes} have left {_members(story)}.")
    return story


def resize_removes_the_node_that_was_lost():
    story = _story(5)
    lost = rng.choice(story.cluster.nodes)
    story.faults.lose_machine(lost, 0), run(3)
    expect(isinstance(story.operate("resize", 5), errors.UnavailableError), "A lost node counts as serving.")
    expect(story.operate("resize", 4, 60) is None and lost not in _members(story), f"{lost} was lost, and stays.")
    return story


def resize_loses_a_node_on_its_way():
    story = _story(5)
    size = rng.choice([3, 6])
    with story.cluster.launching():
        first = story.admin.watch_resize(size, timeout=90)
        nodes = next(first).nodes
        lost = rng.choice(_members(story))
        story.faults.lose_machine(lost, 0), run(3)
        error = attempt(list, first)
    expect((error is not None) == (lost in nodes), f"The resize to {nodes} without {lost} ended with {error!r}.")
    if lost in nodes:
        story.operate("add_node"), story.admin.wait_joined(story.cluster.nodes[-1])
    expect(story.operate("resize", size, 90) is None, "The next resize does not get rid of the lost node.")
    return story


def resize_waits_for_an_only_copy():
    story = _story(3, replicas=1)
    with story.cluster.launching():
        first = story.admin.watch_resize(2, rate_bytes_s=10)
        (leaving,) = next(first).removed
        story.faults.kill(leaving, 90)
        error = attempt(list, first)
    expect(isinstance(error, errors.UnavailableError), f"The only copies are down, but the result is {error!r}.")
    expect(leaving in _members(story), "A node was removed with its only copies.")
    story.wait(lambda: story.cluster.machines[leaving].runs, seconds=60)
    expect(story.operate("resize", 2, 60, 10**8) is None, "The resize does not continue.")
    return story
