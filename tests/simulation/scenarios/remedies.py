"""A command or an advice for a bad day meets a second fault."""

from shardkv.admin import Step, advice_of
from tests.simulation.story import FOREVER_S, Story, expect
from tests.simulation.workloads.clients import OTHER
from tests.simulation.workloads.operations import attempt
from tests.simulation.world.cluster import Shape
from tests.simulation.world.scheduler import rng, run


def _lose_metadata_with(story, *names):
    story.cluster.lose_metadata()
    for name in names:
        story.faults.take_away(name, FOREVER_S)


def rebuild_during_a_split():
    story = Story(Shape(nodes=2, replicas=1, shards=1))
    story.write_everywhere()
    [owner] = story.replicas_of_first_shard()
    [other] = {*story.cluster.nodes} - {owner}
    story.operate_until("owner.fenced", lambda name: _lose_metadata_with(story, other), "split_shard")
    story.cluster.rebuild()
    run(4)
    return story


def second_rebuild_after_a_move():
    story = Story(Shape(nodes=2, replicas=1, shards=1))
    story.write_everywhere()
    [owner] = story.replicas_of_first_shard()
    [target] = {*story.cluster.nodes} - {owner}
    story.faults.ambush(["target.staged"], lambda name: _lose_metadata_with(story, target))
    attempt(story.admin.move_shard, 1, target)  # the metadata may be gone before the answer
    story.wait(lambda: story.cluster.metadata_lost)
    run(3)
    story.cluster.rebuild()
    run(4)
    story.faults.heal()
    story.cluster.rebuild()
    return story


def rebuild_just_after_the_replicas_grew():
    story = Story(Shape(replicas=1, shards=1))
    story.write_everywhere()
    [owner] = story.replicas_of_first_shard()
    story.admin.set_replicas("default", 3)
    story.wait(lambda: story.cluster.topology.shards[1].min_isr == 2 and len(story.cluster.topology.shards[1].isr) == 3)
    run(rng.uniform(0.02, 0.2))
    story.faults.kill(owner, FOREVER_S)
    story.wait(lambda: story.cluster.topology.shards[1].node != owner)
    story.write_everywhere()
    story.cluster.lose_metadata()
    story.faults.heal()
    story.cluster.rebuild()
    return story


def rebuild_without_the_node_that_has_the_newest_shards():
    story = Story(Shape(nodes=2, replicas=1, shards=1))
    [owner] = story.replicas_of_first_shard()
    [other] = {*story.cluster.nodes} - {owner}
    run(1.5)
    story.faults.kill(owner, 5)
    story.admin.create_keyspace(OTHER, shards=1)
    story.write_everywhere(OTHER)
    story.clients.stop()
    _lose_metadata_with(story, other)
    run(5)
    story.cluster.rebuild()
    story.faults.heal()
    run(3)
    story.operate("create_keyspace", 1)
    return story


def returning_replica_has_the_last_copy_of_a_split_shard():
    story = Story(Shape(shards=1))
    story.write_everywhere()
    story.clients.stop()
    *others, behind = story.replicas_of_first_shard()
    story.faults.kill(behind, FOREVER_S)
    run(2)
    story.admin.wait_job(story.operations.split_shard().id)
    for name in others:
        story.faults.lose_disk(name, FOREVER_S)
    return story


def drop_after_a_crash_in_a_split():
    story = Story(Shape(nodes=2, replicas=1, shards=1))
    story.admin.create_keyspace(OTHER, shards=1)
    story.write_everywhere(OTHER)
    story.faults.ambush(["owner.committed"], lambda name: story.faults.kill(name, 4))
    story.admin.split_shard(story.admin.shards(OTHER)[0].id)
    run(1)
    story.operate("drop_keyspace")
    return story


def recover_after_a_restore_was_dropped():
    story = Story(Shape(nodes=3, replicas=1, shards=1))
    story.write_everywhere()
    story.operations.create_backup()
    story.operations.restore_backup(OTHER, 1)
    [holder] = [shard.node for shard in story.admin.shards(OTHER)]
    if story.replicas_of_first_shard() != [holder]:
        story.admin.wait_job(story.admin.move_shard(1, holder).id)
    story.operations.drop_keyspace()
    story.write_everywhere()
    story.faults.lose_machine(holder, FOREVER_S)
    return story


def restore_while_a_node_is_cut_from_the_metadata():
    story = Story(Shape(nodes=2, replicas=1, shards=2))
    story.write_everywhere()
    story.operations.create_backup()
    story.faults.cut_links([("node-1", "meta"), ("meta", "node-1")], 30)
    run(7)
    story.write_everywhere()
    story.operate("restore_backup", "default", 1)
    shard = story.cluster.topology.shards.get(1)
    expect(shard and not shard.dropped, "The restore has replaced data that a node keeps serving.")
    run(3)
    return story


def disk_is_lost_during_a_restore():
    story = Story(Shape(shards=3))
    story.write_everywhere()
    story.operations.create_backup()
    story.operate_until("restore.write", lambda name: story.faults.lose_disk(name, 1), "restore_backup", OTHER)
    run(6)
    expect(not any(machine.refusal for machine in story.cluster.machines.values()), "The node does not start.")
    return story


def restore_is_interrupted_at_any_moment():
    story = Story(Shape(replicas=1))
    story.operations.create_backup()
    story.operations.restore_backup("default")
    for _ in range(4):
        story.write_everywhere()
        story.faults.interrupt_operator("", 0)
        story.operate("restore_again")
        run(rng.choice([0, 2]))
        if "default" in story.cluster.topology.keyspaces:
            story.write_everywhere()
        story.operate("restore_again")
    return story


def last_replica_continues_alone():
    story = Story(Shape(shards=3))
    story.write_everywhere()
    story.faults.lose_machine("node-1", FOREVER_S), story.faults.lose_machine("node-2", FOREVER_S)
    run(6)
    expect(story.admin.wait_job(story.admin.set_replicas("default", 1).id, timeout=30).state == "done", "It failed.")
    story.write_everywhere()
    return story


def new_keyspace_beside_a_dead_node():
    story = Story(Shape(nodes=4), replace_after_ms=6000)
    story.faults.kill("node-1", FOREVER_S)
    story.wait(lambda: not story.cluster.topology.shards.held_by("node-1"), 40)
    story.admin.create_keyspace(OTHER, shards=4, replicas=1)
    story.write_everywhere(OTHER)
    return story


def node_dies_after_its_removal_failed():
    story = Story(Shape(nodes=4, shards=1), replace_after_ms=6000, attempts_max=1)
    leaving = story.replicas_of_first_shard()[0]
    story.faults.ambush(["target.ship"], lambda name: story.faults.kill(name, 0.5))
    expect(story.admin.wait_job(story.admin.remove_node(leaving).id, timeout=30).state == "failed", "It did not fail.")
    story.faults.kill(leaving, FOREVER_S)
    story.wait(lambda: not story.cluster.topology.shards.held_by(leaving), 40)
    return story


def clock_is_ahead_on_a_node_with_an_only_copy():
    story = Story(Shape(shards=3))
    story.admin.create_keyspace(OTHER, shards=3, replicas=1)
    story.write_everywhere(OTHER)
    story.cluster.machines["node-1"].clock.offset_s = 3600
    run(5)
    return story


def recover_names_all_silent_nodes_at_once():
    story = Story(Shape(nodes=5, replicas=5, shards=1))
    story.write_everywhere()
    *members, fourth, fifth = story.replicas_of_first_shard()
    story.faults.kill(fourth, FOREVER_S), story.faults.kill(fifth, FOREVER_S)
    story.wait(lambda: len(story.cluster.topology.shards[1].isr) == 3)
    for name in members:
        story.faults.lose_disk(name, FOREVER_S)
    steps = advice_of(attempt(story.admin.recover, members)).steps
    expect(steps[0] == Step("start", sorted([fourth, fifth])), f"The advice is {steps}.")
    return story
