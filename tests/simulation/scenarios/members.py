"""Disks are lost or rolled back while the members of a shard change (P8, P18, P24).

Most are traces of tests/node/replication/membership, repeated with real logs and messages.
"""

import asyncio
from unittest.mock import patch

from shardkv import Client
from shardkv_node.shard_changes.replica_changes import ReplicaMove
from tests.simulation.scenarios.outdated_copies import _revert
from tests.simulation.story import Story, expect
from tests.simulation.workloads.operations import attempt
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import run

KEYS = [f"member-{number}" for number in range(10)]


def _begin(settings=None, **shape):
    """Return a quiet story with one shard, and its nodes: the primary, the followers, the others."""
    story = Story(Shape(shards=1, **shape), **settings or {})
    story.clients.stop()
    story.write_everywhere()
    run(4)
    holders = story.replicas_of_first_shard()
    return story, *holders, *sorted({*story.cluster.nodes} - {*holders})


def _write():
    with Client(ROUTERS, timeout=10) as db:
        db.put_many(dict.fromkeys(KEYS, "acknowledged"))


def _expect_all_keys(story):
    """Read the keys directly, so that no waiver of the history's checks applies."""
    with Client(ROUTERS, timeout=20) as db:
        expect(db.count(prefix="member-") == len(KEYS), "Acknowledged keys are gone.")
        db.delete_many(KEYS)
    return story


def _primary_is_rolled_back_while_its_witness_leaves(start_move, absent_s):
    story, primary, witness, behind, target = _begin({"replace_after_ms": 600_000, "away_ms": 15_000}, nodes=4)
    cluster = story.cluster
    cluster.take_down(behind), run(2)
    snapshot = cluster.save_directory(primary)
    _write()
    cluster.take_down(witness), cluster.take_down(primary)
    start_move(story.admin, witness, target)
    _revert(story, primary, snapshot)
    cluster.bring_up(primary), cluster.bring_up(behind), run(absent_s)
    cluster.bring_up(witness), run(10)
    return _expect_all_keys(story)


def primary_is_rolled_back_while_its_witness_is_moved():
    return _primary_is_rolled_back_while_its_witness_leaves(
        lambda admin, witness, target: admin.move_shard(1, target, source=witness), 25
    )


def primary_is_rolled_back_while_its_witness_is_drained():
    return _primary_is_rolled_back_while_its_witness_leaves(lambda admin, witness, _: admin.remove_node(witness), 8)


def target_of_an_aborted_move_has_the_last_complete_copy():
    story, primary, follower, dead, target = _begin(nodes=4)
    cluster, struck = story.cluster, []
    cluster.take_down(dead), run(2)
    snapshot = cluster.save_directory(primary)
    _write()
    story.faults.ambush(["source.commit"], lambda _: struck.extend(map(cluster.take_down, (follower, primary))))
    story.admin.move_shard(1, target, source=dead)
    story.wait(lambda: struck)
    cluster.wipe(follower), _revert(story, primary, snapshot)
    cluster.bring_up(primary), run(2), cluster.bring_up(follower), run(20), cluster.bring_up(dead), run(5)
    return _expect_all_keys(story)


def source_of_an_only_copy_loses_its_disk_during_the_move():
    """The target keeps every write for the recovery. It is no witness, so no fault may roll the source back."""
    story, source, target = _begin(nodes=2, replicas=1)
    put_back = story.faults.take_snapshot(source)
    _write()
    with patch.object(ReplicaMove, "_may_commit", lambda move: False):
        story.admin.move_shard(1, target)
        story.wait(lambda: target in story.cluster.topology.shards[1].isr)
        story.faults.lose_disk(source, 0.1), run(0.5)
        put_back(), run(4)
    story.audit = lambda: _expect_all_keys(story)  # after the operator has followed the advice
    return story


def aborted_move_keeps_its_target_in_place_of_a_lost_follower():
    """The job says what has happened, and its advice works."""
    story, primary, follower, source, target = _begin(nodes=4)
    _write()
    with patch.object(ReplicaMove, "_may_commit", lambda move: False):
        job = story.admin.move_shard(1, target, source=source)
        story.wait(lambda: target in story.cluster.topology.shards[1].isr)
        story.faults.lose_disk(follower, 0.1), run(3)
    job = story.admin.wait_job(job.id, timeout=30)
    expect(f"To empty {source}" in job.problem, f"The job does not say what is left to do: {job.problem}")
    story.admin.wait_job(story.admin.move_shard(1, follower, source=source).id, timeout=30)
    expect({*story.replicas_of_first_shard()} == {primary, follower, target}, "The advice does not work.")
    return _expect_all_keys(story)


def rolled_back_follower_takes_over_while_a_disk_is_lost():
    story, primary, first, second = _begin({"replace_after_ms": 600_000})
    cluster = story.cluster
    snapshot = cluster.save_directory(first)
    _write()
    for name in cluster.nodes:
        cluster.take_down(name)
    _revert(story, first, snapshot)
    story.faults.ambush(["txn.built"], lambda _: story.faults.lose_disk(second, 1))
    cluster.bring_up(first), run(1), cluster.bring_up(second), run(20)
    cluster.bring_up(primary), run(5)
    return _expect_all_keys(story)


def only_copy_that_was_lost_gets_more_replicas():
    """The empty directory registers because the followers are in sync, and the job removes those just then."""
    story, primary, *followers = _begin(etcd=True)
    store, sent = story.cluster.store, []
    _write()

    async def txn(compares, puts, *rest, apply=store.txn, **options):
        if not sent and any(put.key == "shards/1" for put in puts):
            sent.append(True)
            await asyncio.sleep(1.5)
        return await apply(compares, puts, *rest, **options)

    store.txn = txn
    story.admin.set_replicas("default", 1)
    story.wait(lambda: sent)
    for name in followers:
        story.faults.pause(name, 1.7)
    story.faults.lose_disk(primary, 0.1), run(12)
    attempt(story.admin.set_replicas, "default", 3), run(15)
    story.audit = lambda: _expect_all_keys(story)  # after the operator has followed the advice
    return story


def primary_fails_just_before_the_commit_of_a_move():
    """One fault: the shard is served again at once, by its original followers."""
    story, primary, *followers, target = _begin(nodes=4)
    _write()
    with patch.object(ReplicaMove, "_may_commit", return_value=False):
        job = story.admin.move_shard(1, target)
        story.wait(lambda: target in story.cluster.topology.shards[1].isr)
        story.admin.pause_job(job.id)
        story.faults.kill(primary, 5), run(2)
    expect({*story.cluster.topology.shards[1].isr} == {*followers}, "The followers have not taken over.")
    story.admin.resume_job(job.id)
    return _expect_all_keys(story)


def four_of_five_members_are_replaced_one_by_one():
    """The primary and one target are fewer than `min_isr`, and a shard has one move at a time."""
    story, _, *others = _begin(nodes=7, replicas=5)
    _write()
    for name in others[:4]:
        story.cluster.take_down(name)
    for source, target in zip(others[:2], others[4:], strict=True):
        story.admin.wait_job(story.admin.move_shard(1, target, source=source).id, timeout=30)
    _expect_all_keys(story)
    for name in others[:4]:
        story.cluster.bring_up(name)
    return story
