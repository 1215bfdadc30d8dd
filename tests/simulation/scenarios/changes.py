"""The moments at which a rule of SHARD_CHANGES.md is all that protects the data. removals/removals/ says which rule."""

import asyncio
import os
from contextlib import suppress
from functools import partial

from shardkv import AsyncClient
from shardkv.admin import Step
from shardkv.topology.documents import SHARDS
from shardkv.topology.history import NEWS_COUNTER, rebuilds
from shardkv_node.state_files import read_topology
from tests.simulation.checks.node_checks import NodeChecks
from tests.simulation.story import FOREVER_S, Story, expect
from tests.simulation.workloads.clients import OTHER, REFUSALS, REGISTERS
from tests.simulation.workloads.operations import LOCATION, attempt
from tests.simulation.world import network, scheduler
from tests.simulation.world.cluster import ROOT, ROUTERS, SPARE, Shape
from tests.simulation.world.scheduler import run

STALE_ROUTER = "router-3"
LATE_S = 4.0
"""Longer than a node waits for a transaction, and than it stays fenced before it aborts."""


def _only_copy(**shape):
    """Return a story with one written shard, its owner, and the other node. A change that fails is not repeated."""
    story = Story(Shape(**{"nodes": 2, "replicas": 1, "shards": 1} | shape), attempts_max=1)
    story.write_everywhere()
    [owner] = story.replicas_of_first_shard()
    [other] = {*story.cluster.nodes} - {owner}
    return story, owner, other


def _delay(story, *, commits=False, aborts=False):
    """Let etcd apply these transactions of a split late, if they reach it in the next LATE_S."""
    store, end = story.cluster.store, scheduler.peek() + LATE_S

    async def txn(compares, puts, *arguments, apply=store.txn, **options):
        values = [put.value for put in puts if put.key.startswith(SHARDS)]
        if values and scheduler.peek() < end and (commits if None in values else aborts):
            await asyncio.sleep(LATE_S)
        return await apply(compares, puts, *arguments, **options)

    store.txn = txn


def _cut_from_metadata(story, *names):
    story.faults.cut_links([("meta", name) for name in names], FOREVER_S)


def _start_router(story):
    """Start one that no other client uses."""
    story.cluster.add_machine(STALE_ROUTER)
    run(1.5)


def _read_through_router(story):
    async def read():
        db = AsyncClient(f"{STALE_ROUTER}:1", timeout=1, direct=False)
        with suppress(*REFUSALS):
            await story.clients._scan(db, "default")
        with suppress(*REFUSALS):
            started_at = scheduler.peek()
            story.clients._saw("default", REGISTERS[0], await db.get(REGISTERS[0]), started_at)

    reading = scheduler.Loop("reader").create_task(read())
    story.wait(reading.done)
    reading.result()


def _split(story, shard=1):
    return story.admin.wait_job(story.admin.split_shard(shard).id, timeout=20)


# Commit and abort


def commit_arrives_after_the_abort():
    story, _, _ = _only_copy(etcd=True)

    def strike(name):
        _delay(story, commits=True)
        story.faults.abort_changes(name, 0)

    story.operate_until("owner.commit", strike, "split_shard")
    run(LATE_S + 1)
    expect(1 in story.cluster.topology.shards, "The split was aborted, and then committed.")
    return story


def commit_arrives_after_its_timeout():
    story, _, _ = _only_copy(etcd=True)
    story.operate_until("owner.commit", lambda name: _delay(story, commits=True, aborts=True), "split_shard")
    story.admin.change_settings(changes_per_node=3)  # a new view, at the same epoch
    run(LATE_S - 1)
    story.clients.hurry(20)
    run(2)
    return story


def commit_arrives_after_a_restart():
    story, owner, _ = _only_copy(etcd=True)
    story.operate_until("owner.commit", lambda name: _delay(story, commits=True, aborts=True), "split_shard")
    run(0.1)
    story.faults.kill(owner, 0.1)
    run(1)
    story.write_everywhere()
    run(LATE_S)
    return story


def source_of_a_move_misses_its_commit():
    story, owner, other = _only_copy()
    _start_router(story)
    story.clients.stop()
    story.faults.ambush(["source.commit"], lambda name: _cut_from_metadata(story, owner, STALE_ROUTER))
    story.admin.move_shard(1, other)
    story.wait(lambda: story.replicas_of_first_shard() == [other])
    story.write_everywhere()
    _read_through_router(story)
    return story


def shards_are_split_twice_and_merged():
    story, _, _ = _only_copy()
    _split(story)
    _split(story, story.admin.shards()[0].id)
    story.write_everywhere()
    left, right, *_ = story.admin.shards()
    story.admin.wait_job(story.admin.merge_shards(left.id, right.id).id, timeout=20)
    expect(not story.cluster.topology.shards.keys() & {left.id, right.id}, "A half of the merge is still a shard.")
    return story


# The data of a change


def writes_are_in_flight_at_the_fence():
    story, _, _ = _only_copy(partition="range", sync_s=0.02)
    job = story.admin.split_shard(1, at="k")
    story.clients.hurry(100)
    story.admin.wait_job(job.id, timeout=20)
    return story


def write_is_retried_after_a_split():
    story, _, _ = _only_copy()
    story.clients.stop()

    async def count():
        db = AsyncClient(ROUTERS, timeout=20, direct=True)
        await story.clients._incr(db, "default")
        story.faults.cut_links([(None, "counter")], FOREVER_S)
        await story.clients._incr(db, "default")

    counting = scheduler.Loop("counter").create_task(count())
    run(0.5)
    _split(story)
    network.reset("counter")
    story.faults.heal()
    story.wait(counting.done)
    return story


def power_fails_at_the_commit_of_a_split():
    story = Story(Shape(shards=1))
    story.write_everywhere()
    story.clients.stop()
    disks = [story.cluster.machines[name].disk for name in story.cluster.nodes]

    def slow_down(name):
        story.cluster.machines[name].disk.hangs_until = scheduler.peek() + 0.5

    def cut_power(name):
        for each in story.cluster.nodes:
            story.faults.kill(each, 1)
        for disk in disks:
            disk.settle(keep=0)

    story.faults.ambush(["owner.staged"], slow_down, once=False)
    story.operate_until("owner.committed", cut_power, "split_shard")
    return story


def shard_returns_to_a_node_that_has_its_old_tablet():
    story, _, other = _only_copy()
    story.faults.ambush(["source.committed"], lambda name: story.faults.kill(name, 3))
    story.admin.move_shard(1, other)
    story.wait(lambda: story.replicas_of_first_shard() == [other])
    story.write_everywhere()
    story.faults.lose_disk(other, 1)
    return story


# Nodes and metadata from the past


def owner_returns_after_its_keyspace_was_replaced():
    story, owner, _ = _only_copy()
    story.operations.create_backup()
    _start_router(story)
    story.clients.stop()
    story.cluster.take_down(owner)
    _cut_from_metadata(story, owner, STALE_ROUTER)
    run(6)
    story.operations.restore_backup("default", 1)
    story.write_everywhere()
    story.cluster.bring_up(owner)
    run(1)
    _read_through_router(story)
    return story


def metadata_goes_back_to_before_a_split():
    story, _, _ = _only_copy()
    snapshot = story.cluster.save_directory("meta")
    _split(story)
    story.write_everywhere()
    story.cluster.replace_directory("meta", snapshot)
    for name in ("router-1", "router-2"):
        story.faults.kill(name, 0.5)
    story.cluster.start("meta")
    run(5)
    return story


def owner_starts_on_an_old_copy_of_its_directory():
    story, owner, _ = _only_copy()
    story.faults.revert_disk(owner, 3)
    story.faults.kill(owner, 0.1)
    story.write_everywhere()
    run(5)
    return story


def replicas_are_lowered_to_a_reverted_survivor():
    story = Story(Shape(shards=1))
    story.clients.stop()
    story.write_everywhere()
    primary, *others = story.replicas_of_first_shard()
    snapshot = story.cluster.save_directory(primary)
    story.write_everywhere()
    run(1.5)  # so that the followers have these writes in their stores, and not only in their logs
    for name in others:
        story.faults.kill(name, FOREVER_S)
    story.cluster.copies.lose(primary, whole_disk=False)
    story.cluster.replace_directory(primary, snapshot)
    story.cluster.start(primary)
    run(2)
    story.admin.set_replicas("default", 1)
    run(10)
    return story


def owner_misses_the_swap_of_a_restore():
    story, _, _ = _only_copy(shards=2)
    story.operations.create_backup()
    _start_router(story)
    story.clients.stop()
    story.write_everywhere()

    def cut_at_the_swap(revision, entries, *, whole, observe=story.cluster.store._on_entries):
        observe(revision, entries, whole=whole)
        if story.cluster.topology.shards[1].dropped:
            story.cluster.store._on_entries = observe
            _cut_from_metadata(story, *story.cluster.nodes, STALE_ROUTER)

    story.cluster.store._on_entries = cut_at_the_swap
    story.operate("restore_backup", "default", 1)
    _read_through_router(story)
    return story


def interrupted_restore_is_repeated_after_writes():
    story, _, _ = _only_copy()
    story.operations.create_backup()
    story.clients.stop()

    def interrupt_after_the_swap():
        if OTHER in story.cluster.topology.keyspaces:
            scheduler.interrupt(KeyboardInterrupt())
        else:
            scheduler.after(0.001, interrupt_after_the_swap)

    interrupt_after_the_swap()
    story.operate("restore_backup", OTHER, 1)
    story.write_everywhere(OTHER)
    again = partial(story.admin.restore_backup, LOCATION, keyspace="default", as_name=OTHER, replicas=1)
    expect(attempt(again), "The restore reports success, but the keyspace has later writes.")
    return story


# Rebuilds


def _rebuild_without(story, name):
    story.cluster.lose_metadata()
    story.faults.take_away(name, FOREVER_S)
    story.cluster.rebuild()


def news_of_a_split_comes_after_its_loss_was_accepted():
    story, owner, other = _only_copy()
    run(1.5)
    story.cluster.take_down(other)
    _split(story)
    story.clients.stop()
    story.cluster.copies.lose(owner, whole_disk=True)
    story.cluster.bring_up(other)
    _rebuild_without(story, owner)
    run(7)
    story.operations.recover([owner])
    story.write_everywhere()
    story.faults.heal()
    run(3)
    return story


def news_of_a_keyspace_comes_after_its_name_was_taken():
    """The tablet stays, until the advice takes its node out of the cluster."""
    story, owner, other = _only_copy()
    run(1.5)
    story.clients.stop()
    story.cluster.take_down(owner)
    run(6)
    story.admin.create_keyspace(OTHER, shards=1)
    story.write_everywhere(OTHER)
    story.cluster.bring_up(owner)
    _rebuild_without(story, other)
    run(7)
    story.operations.create_keyspace(1)
    story.write_everywhere(OTHER)
    story.faults.heal()
    run(4)
    steps = [step for each in story.admin.status().remedies for step in each.steps]
    expect(steps == [Step("remove_node", [other])], f"The advice is {steps}.")
    story.operate("remove_node", other)
    return story


def rebuild_with_a_primary_that_is_behind():
    story = Story(Shape(shards=1))
    story.write_everywhere()
    run(1.5)
    primary = story.replicas_of_first_shard()[0]
    snapshot = story.cluster.save_directory(primary)
    story.write_everywhere()
    run(1.5)  # so that the followers have these writes in their stores, and not only in their logs
    story.cluster.lose_metadata()
    story.cluster.copies.lose(primary, whole_disk=False)
    story.cluster.replace_directory(primary, snapshot)
    story.cluster.rebuild()
    expect(not attempt(partial(story.admin.wait_ready, timeout=10)), "The intact copies do not serve the shard.")
    return story


def rebuild_just_after_a_shard_has_gained_its_replicas():
    """The nodes have saved the new replicas, but only as learners."""
    story = Story(Shape(replicas=1, shards=1))
    NodeChecks(story.cluster)
    story.write_everywhere()
    story.admin.set_replicas("default", 3)
    story.wait(lambda: len(story.cluster.topology.shards[1].isr) == 3)
    _, *followers = story.replicas_of_first_shard()
    story.cluster.rebuild()
    for name in followers:
        story.faults.take_away(name, 2)
    run(4)
    story.write_everywhere()
    return story


def rebuild_is_remembered_by_a_node_without_shards():
    story, _, other = _only_copy()
    story.cluster.rebuild()
    story.wait(lambda: story.cluster.machines[other].process._reconciler._carried_out)
    run(0.5)
    saved = read_topology(ROOT / other)
    expect(saved and rebuilds(saved.view()), "The next rebuild could grant the same terms again.")
    return story


def rebuild_from_the_source_of_a_committed_move():
    story, owner, other = _only_copy()
    story.faults.ambush(["source.committed"], story.cluster.take_down)
    story.admin.move_shard(1, other)
    story.wait(lambda: not story.cluster.machines[owner].runs)
    story.write_everywhere()
    _rebuild_without(story, other)
    story.cluster.bring_up(owner)
    run(8)
    return story


def news_of_a_split_comes_after_its_keyspace_was_dropped():
    story, _, _ = _only_copy()
    story.clients.stop()
    story.admin.create_keyspace(OTHER, shards=1)
    [shard] = story.admin.shards(OTHER)
    [other] = {*story.cluster.nodes} - {shard.node}
    run(1.5)
    story.cluster.take_down(other)
    _split(story, shard.id)
    _rebuild_without(story, shard.node)
    story.cluster.bring_up(other)
    run(2)
    story.operate("drop_keyspace")
    return story


def news_is_slower_than_the_report():
    """The owner keeps running through the rebuild, on a machine that is out of reach."""
    story, owner, other = _only_copy(etcd=True)
    run(1.5)
    story.cluster.take_down(other)
    _split(story)
    story.cluster.bring_up(other)
    story.cluster.lose_metadata()
    machine = story.cluster.machines.pop(owner)
    os.rename(machine.directory, SPARE / owner)
    story.cluster.rebuild()
    os.rename(SPARE / owner, machine.directory)
    story.cluster.machines[owner] = machine
    machine.loop.pause()
    run(0.1)
    store = story.cluster.store

    async def txn(compares, puts, *arguments, apply=store.txn, **options):
        if any(put.key == NEWS_COUNTER for put in puts):
            await asyncio.sleep(LATE_S)
        return await apply(compares, puts, *arguments, **options)

    store.txn = txn
    machine.loop.resume()
    run(LATE_S + 3)
    return story


def absent_node_has_seen_later_epochs():
    story = Story(Shape(nodes=3, replicas=1, shards=1))
    story.clients.stop()
    story.write_everywhere()
    [owner] = story.replicas_of_first_shard()
    other, stale = sorted({*story.cluster.nodes} - {owner})
    run(1.5)
    story.cluster.take_down(stale)
    for target in (other, owner, other, owner):
        story.admin.wait_job(story.admin.move_shard(1, target).id, timeout=20)
    run(1.5)
    story.cluster.copies.lose(owner, whole_disk=True)
    story.cluster.bring_up(stale)
    story.faults.take_away(other, FOREVER_S)
    _rebuild_without(story, owner)
    run(7)
    story.operations.recover([owner])
    return story


def rebuild_twice_around_a_fence():
    story, _, _ = _only_copy()
    story.clients.stop()
    story.cluster.rebuild()
    run(0.3)
    story.operate_until("owner.commit", lambda name: story.cluster.lose_metadata(), "split_shard")
    story.cluster.rebuild()
    return story


def rebuild_from_an_old_copy_that_has_tried_to_start():
    story, owner, _ = _only_copy()
    story.faults.revert_disk(owner, 3)
    story.faults.kill(owner, 0.1)
    story.write_everywhere()
    run(5)
    story.cluster.rebuild()
    run(2)
    return story


def rebuild_from_old_copies_of_all_directories():
    """Only the store that is replaced knows of the later starts."""
    story = Story(Shape(shards=1))
    cluster = story.cluster
    snapshots = {name: cluster.save_directory(name) for name in cluster.nodes}
    for name in snapshots:
        story.faults.kill(name, 0.1)
    run(2)
    story.write_everywhere()
    for name, snapshot in snapshots.items():
        directory = cluster.replace_directory(name, snapshot)
        cluster.machines[name].last_used = directory, cluster.copies.keep_in_mind(directory[1])
        cluster.start(name)
    run(2)
    for _ in range(2):
        cluster.rebuild()
        run(2)
    return story


def commit_of_a_split_is_taken_back():
    """Only one replica has seen it. The others abort the split in the outdated metadata, and take writes."""
    story = Story(Shape(shards=1), attempts_max=1)
    story.write_everywhere()
    story.clients.stop()
    *others, witness = story.replicas_of_first_shard()
    snapshots = []

    def miss_the_commit(name):
        snapshots.append(story.cluster.save_directory("meta"))
        _cut_from_metadata(story, *others)

    story.faults.ambush(["owner.commit"], miss_the_commit)
    story.admin.split_shard(1)
    story.wait(lambda: 1 not in story.cluster.topology.shards)
    run(0.5)
    for name in story.cluster.nodes:
        story.cluster.take_down(name)
    story.cluster.replace_directory("meta", snapshots[0])
    story.faults.heal()
    story.cluster.start("meta")
    for name in others:
        story.cluster.bring_up(name)
    run(4)
    story.write_everywhere()
    run(1.5)
    story.cluster.bring_up(witness)
    return story
