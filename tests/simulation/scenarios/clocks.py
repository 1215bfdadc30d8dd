"""Nodes start while some clocks are wrong (P22)."""

from shardkv.admin import Step
from tests.simulation.stage import Sender
from tests.simulation.story import Story, expect
from tests.simulation.world.cluster import Shape
from tests.simulation.world.scheduler import run

HOUR_S = 3600


def _story():
    story = Story(Shape(shards=3))
    story.write_everywhere()
    return story


def _restart(story, names, **hours):
    """Restart these processes. In between, set the clocks of some machines."""
    for name in names:
        story.cluster.take_down(name)
    for name, offset in hours.items():
        story.cluster.machines[name.replace("_", "-")].clock.offset_s = offset * HOUR_S
    for name in names:
        story.cluster.bring_up(name)
    run(0.01)


def _expect_start(story, *names):
    expect(run(15, lambda: all(map(story.cluster.is_registered, names))), "A node with the right clock does not start.")


def _expect_wait_until_corrected(story, name):
    machine = story.cluster.machines[name]
    run(8)
    expect(machine.process is None, "A node uses a clock that is hours ahead.")
    steps = [step for remedy in story.admin.status().remedies for step in remedy.steps if name in step.names]
    expect(steps[:1] == [Step("correct_clock", [name])], f"The advice is {steps}.")
    expect(all(step.action != "wipe_directory" for step in steps), f"The advice is {steps}.")
    story.write_everywhere()
    machine.clock.offset_s = 0
    _expect_start(story, name)
    story.admin.wait_ready(timeout=30)


def node_starts_with_its_clock_ahead():
    story = _story()
    Sender().put(b"session", b"open", ttl_ms=1000 * HOUR_S)
    _restart(story, ["node-1"], node_1=2)
    _expect_wait_until_corrected(story, "node-1")
    expect(Sender().get(b"session") == b"open", "A key has expired early.")
    return story


def cluster_starts_with_one_clock_ahead():
    """That machine is first, so it has nothing to compare with for a while."""
    story = _story()
    others = ["meta", "node-2", "node-3"]
    for name in others:
        story.cluster.take_down(name)
    _restart(story, ["node-1"], node_1=2)
    run(8)
    for name in others:
        story.cluster.bring_up(name)
    _expect_wait_until_corrected(story, "node-1")
    return story


def cluster_starts_after_a_long_pause():
    """The second time, the clock of the metadata has stood still."""
    story = _story()
    for hours in (100, 200):
        _restart(story, ["meta", *story.cluster.nodes], meta=100, node_1=hours, node_2=hours, node_3=hours)
        _expect_start(story, *story.cluster.nodes)
    return story


def node_starts_beside_a_clock_that_was_set_back():
    story = _story()
    story.cluster.take_down("node-2"), story.cluster.take_down("node-3")
    _restart(story, ["meta", "node-1"], meta=-50, node_1=1, node_2=1, node_3=1)
    _expect_start(story, "node-1")
    story.cluster.bring_up("node-2"), story.cluster.bring_up("node-3")
    return story
