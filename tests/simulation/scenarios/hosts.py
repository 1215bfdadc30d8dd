"""Machines with several nodes: they are restarted in turn, stay away, are lost, and are removed."""

from shardkv import Client, errors
from shardkv.admin import Step, advice_of
from tests.simulation.story import FOREVER_S, Story, expect
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import rng, run


def _story(hosts="abc", **settings):
    story = Story(Shape(nodes=2 * len(hosts), hosts=tuple(hosts), shards=4, etcd=True), calls_s=1, **settings)
    story.write_everywhere()
    return story


def _copies_on(story, host):
    return sum(len(story.cluster.topology.shards.held_by(name)) for name in story.cluster.nodes_on(host))


def _restart_the_others_in_turn(story):
    for name in "node-2", "node-3":
        story.admin.wait_safe(timeout=60)
        story.faults.host_power_loss(name, 9), run(8)
        unavailable = story.admin.status().keyspaces[0].unavailable
        expect(not unavailable, f"The cluster was called safe, but {unavailable} shards are unavailable.")
        story.write_everywhere()


def host_returns_after_its_copies_were_doubled_on_the_others():
    story = _story(replace_after_ms=6000)
    story.admin.change_settings(auto_balance=True, balance_after_ms=4000)
    story.faults.host_power_loss("node-1", 20)
    story.wait(lambda: not _copies_on(story, "a"), seconds=20)
    story.admin.change_settings(replace_after_ms=600_000)
    _restart_the_others_in_turn(story)
    return story


def host_keeps_its_copies_while_no_other_one_can_take_them():
    story = _story(replace_after_ms=6000, replace_on_same_host=False)
    story.faults.host_power_loss("node-1", 12), run(11)
    advice = story.admin.status().advice
    expect(len(advice) == 1 and "machine a" in advice[0], f"One machine is down, but the advice is {advice}.")
    _restart_the_others_in_turn(story)
    expect(not story.cluster.topology.jobs, "A repair has put two copies on one machine.")
    return story


def host_is_lost_and_removed_on_advice():
    story = _story("abcd")
    for name in story.cluster.nodes_on("d"):
        story.faults.lose_machine(name, 0)
    return story


def host_is_removed_while_the_controller_restarts():
    story = _story("abcd")
    copies, leaving = _copies_on(story, "d"), story.cluster.nodes_on("d")
    jobs = story.admin.remove_host("d")
    scheduler.after(rng.uniform(0, 0.5), story.faults.kill_meta, None, 1)
    moves = [move for job in jobs for move in story.admin.wait_job(job.id, timeout=60).moves]
    expect(all(map(story.cluster.is_removed, leaving)), "A node of the machine is left.")
    expect(len(moves) == copies, f"{copies} copies took these moves: {moves}")
    story.admin.wait_safe(timeout=20)
    return story


def disk_is_mounted_after_its_node_has_started_without_it():
    story = Story(Shape())
    cluster, machine = story.cluster, story.cluster.machines["node-1"]
    story.write_everywhere()
    disk = cluster.save_directory("node-1")
    story.faults.lose_disk("node-1", 0.1), run(2)
    story.admin.wait_ready(timeout=20)
    cluster.copies.lose("node-1", whole_disk=True)
    cluster.replace_directory("node-1", disk)
    cluster.start("node-1")
    story.wait(lambda: isinstance(machine.refusal, errors.StoreMismatch))
    steps = [Step("start", ["node-1"]), Step("wipe_directory", ["node-1"])]
    expect(advice_of(machine.refusal).steps == steps, f"Other nodes have its data, but: {machine.refusal}")
    return story


def _supervised(handover_s):
    story = Story(Shape(nodes=6, hosts=tuple("abc"), shards=4, etcd=True, handover_s=handover_s), calls_s=1)
    story.write_everywhere()
    return story


def _stop(story, nodes):
    """Send SIGTERM. Returns a function that says whether all have exited."""
    for name in nodes:
        story.faults.terminate(name, FOREVER_S)
    return lambda: not any(story.cluster.machines[name].runs for name in nodes)


def host_stops_while_the_metadata_restarts():
    story = _supervised(45)
    story.faults.kill(story.cluster.store_host, 12)
    have_exited = _stop(story, story.cluster.nodes_on("a"))
    story.faults.pause("node-2", 1), story.faults.pause("node-5", 1), run(2)  # host b is busy for a moment
    expect(not have_exited(), "The nodes have stopped without a handover.")
    with Client(ROUTERS, timeout=4) as db:
        for _ in range(14):
            db.put_many({f"stopping-{number}": "x" for number in range(20)}), run(1)
    expect(run(10, have_exited), "The metadata is back, but the nodes still wait.")
    return story


def host_stops_together_with_all_others():
    story = _supervised(45)
    story.faults.kill(story.cluster.store_host, 8)
    expect(run(7, _stop(story, story.cluster.nodes)), "The nodes wait for each other.")
    return story


def host_stops_long_after_the_metadata():
    story = _supervised(15)
    for name in rng.choice([story.cluster.metas, [story.cluster.store_host]]):
        story.faults.kill(name, 35)
    run(25)
    expect(run(9, _stop(story, story.cluster.nodes_on("a"))), "The nodes wait for metadata that has long stopped.")
    return story
