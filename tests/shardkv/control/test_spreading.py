"""A range keyspace starts as one shard, and spreads over the nodes as it grows."""

import random
from collections import Counter

import pytest

from shardkv.control.planning.layout import ShardLoad
from shardkv.control.planning.planner import after_moves, plan_rebalance
from shardkv.control.shards.node_report import ShardReport
from shardkv.control.state.balance_holds import is_automatic
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.large_shards import splits_before_moves
from shardkv.limits import MIB
from tests.shardkv.control.spread_world import SpreadWorld

GIB = 1 << 30
ROWS_PER_MIB = 4


def scattered(count, prefix=b"event:", seed=1):
    rng = random.Random(seed)
    return [prefix + rng.randbytes(6).hex().encode() for _ in range(count)]


def ascending(first, count):
    return [b"event:%09d" % number for number in range(first, first + count)]


def descending(first, count):
    return [b"event:%09d" % (10**9 - 1 - number) for number in range(first, first + count)]


def loaded(mib, *, nodes=3, prefix=b"event:", shape=None, **options):
    world = SpreadWorld(nodes, **options)
    world.create(**shape or {})
    world.write(scattered(mib * ROWS_PER_MIB, prefix))
    return world


def test_a_keyspace_of_few_keys_stays_one_shard():
    world = loaded(30)
    world.tick(30)
    world.add_nodes(1)
    world.rebalance()
    assert len(world.shards_of()) == 1 and not any(map(is_automatic, world.jobs))


@pytest.mark.parametrize(("nodes", "replicas"), [(3, 1), (4, 3)])
@pytest.mark.parametrize("is_ascending", [False, True])
def test_a_keyspace_moves_while_it_is_loaded_and_new_nodes_get_their_share(nodes, replicas, is_ascending):
    world = SpreadWorld(nodes, replicas=replicas)
    world.create()
    for step in range(200):
        world.write(ascending(12 * step, 12) if is_ascending else scattered(12, seed=step))
        world.tick(step_ms=250)
    assert min(world.fills().values()) > 0.5
    world.tick(60)
    assert max(world.fills().values()) <= 1.1
    added = world.add_nodes(2)
    assert min(world.fills()[name] for name in added) >= 0.9


def test_nodes_that_differ_by_little_more_than_a_shard_do_not_change_places():
    world = SpreadWorld(3)
    world.hash_shard_bytes = 30 * MIB
    report = world._report
    [(fullest, _)] = Counter(shard.node for shard in world.shards).most_common(1)
    world._report = lambda shard: ShardReport(shard.id, 31 * MIB) if shard.node == fullest else report(shard)
    world.tick(60)
    assert not world.jobs


@pytest.mark.parametrize("shape", [{}, {"shards": 16}], ids=["new", "of an earlier release"])
@pytest.mark.parametrize("command", ["add", "rebalance"])
def test_commands_split_what_is_too_large_to_share(command, shape):
    world = loaded(150, shape=shape, auto_balance=False)
    assert world.preview(command).splits and not world.preview(command).uneven
    world.add_nodes(2) if command == "add" else world.rebalance()
    fills = world.fills()
    assert min(fills.values() if command == "rebalance" else (fills["n4"], fills["n5"])) >= 0.8
    shards = len(world.shards_of())
    world.rebalance()
    world.tick(20, step_ms=60_000)
    assert max(world.fills().values()) <= 1.15 and len(world.shards_of()) <= shards + 4
    assert not world.preview().splits and "uneven" not in world.notes()


@pytest.mark.parametrize(
    ("mib", "added", "replicas", "share"),
    [(150, 6, 1, 0.8), (150, 9, 1, 0.75), (150, 9, 3, 0.9), pytest.param(600, 9, 1, 0.9, marks=pytest.mark.long)],
)
def test_each_of_many_new_nodes_gets_its_share_or_the_cause_is_named(mib, added, replicas, share):
    world = loaded(mib, replicas=replicas)
    world.tick(40)
    names = world.add_nodes(added)
    least = min(world.fills()[name] for name in names)
    assert least >= share
    moves = [(move.shard, move.source) for job in world.jobs if job.kind == "add" for move in job.moves]
    assert {source for _, source in moves}.isdisjoint(names), "A copy has moved twice."
    for text in world.preview().uneven, world.notes():
        assert least >= 0.9 or "Shards below 8.4 MB are not split for their size. Wait for more data, or run" in text


@pytest.mark.parametrize(("rows", "row_bytes"), [(1, 16 * MIB), (4, MIB)], ids=["one large value", "has shrunk"])
def test_a_split_fails_if_its_node_finds_no_middle(rows, row_bytes):
    world = SpreadWorld(1, row_bytes=row_bytes)
    world.create()
    world.write(ascending(0, rows))
    number = world.ask("split_shard", shard=world.shards_of()[0].id)["job"]
    world.tick(5)
    job = world.book.topology.jobs[number]
    assert job.state == "failed" and "too few keys" in job.problem


def test_a_node_that_is_added_later_waits_for_the_copies_that_it_takes_from_a_new_one():
    world = loaded(300, nodes=1, shape={"split_at": [b"event:%02x" % number for number in range(16, 256, 16)]})
    world.ask("change_settings", changed={"auto_split": False, "auto_balance": False})
    jobs = []
    for name in "n2", "n3":
        jobs.append(world.ask("add_node", name=name)["job"])
        world.book.join(name, f"host-of-{name}")
        while world.book.topology.jobs[jobs[-1]].state == "planned":
            world.tick(step_ms=250)
    world.wait(*jobs)
    assert not world.book.topology.jobs[jobs[1]].skipped and min(world.fills().values()) >= 0.9


@pytest.mark.parametrize("order", [ascending, descending])
def test_a_tail_takes_the_newest_tag_whole(order):
    world = SpreadWorld()
    world.create()
    for step in range(40):
        (name,) = order(step, 1)
        world.write([b"{%s}:%d" % (name, row) for row in range(8)])
        world.tick()
    assert any("tail" in job.args for job in world.jobs)
    assert all(shard.start.endswith((b"}", b"~")) for shard in world.shards_of()[1:])


@pytest.mark.parametrize("order", [ascending, descending])
def test_an_unreported_tail_counts_as_empty_even_if_its_parent_was_flushed_before_its_last_report(order):
    world, size = SpreadWorld(2), 35 * MIB
    world.create()
    for first in range(0, 35 * ROWS_PER_MIB, 4):
        world.write(order(first, 4))
    (parent,) = world.shards_of()
    while len(world.shards_of()) == 1:
        world.tick()
    flushed = ShardReport(parent.id, size, middle=order(70, 1)[0])
    cluster = ClusterState(world.book.topology, {}, world.now_ms, {parent.id: flushed})
    sizes = [cluster.measurement_of(shard).bytes for shard in world.shards_of()]
    assert sizes == ([size, 0] if order is ascending else [0, size])


def test_the_splits_for_a_command_do_not_push_its_job_out_of_the_list():
    world = loaded(150, auto_balance=False, jobs_kept=3)
    world.add_nodes(2)
    world.tick(5)
    assert [job.kind for job in world.jobs if not is_automatic(job)] == ["add", "add"]
    assert sum(map(is_automatic, world.jobs)) == 3


def test_a_cluster_from_before_growing_shards_splits_early_too():
    world = loaded(100, split_node_parts=None)
    world.tick(20)
    assert len(world.shards_of()) == 4


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"split_bytes": GIB, "split_node_parts": 0}, "split_bytes fixes the size"),
        ({"split_bytes": 2 * GIB, "split_node_parts": None}, "split_bytes fixes the size"),
        ({"auto_split": False}, "auto_split is off"),
    ],
)
def test_settings_keep_their_meaning_and_are_named_as_the_cause(settings, cause):
    world = loaded(200, **settings)
    world.tick(30)
    world.add_nodes(1)
    (shard,) = world.shards_of()
    for text in world.preview().uneven, world.preview("add").uneven, world.notes():
        assert cause in text and f"`shardkv shard split {shard.id}`" in text


def test_an_early_split_cuts_no_tag_and_a_huge_one_is_named():
    world = loaded(300, prefix=b"queue:{mail}:")
    world.write([key for tag in range(20) for key in scattered(20, b"topic:{%02d}:" % tag)])
    world.tick(60)
    world.add_nodes(1)
    starts = [shard.start for shard in world.shards_of()][1:]
    assert len(starts) > 3 and all(start.endswith((b"}", b"~")) for start in starts)
    for text in world.preview().uneven, world.notes():
        assert "'queue:{mail}' stay together" in text and "Divide the data" in text
    jobs = len(world.jobs)
    world.tick(30, step_ms=60_000)
    assert len(world.jobs) <= jobs + 4


def test_a_tag_is_cut_at_the_size_of_any_shard():
    world = loaded(1100, prefix=b"queue:{mail}:")
    world.tick(10)
    assert any(shard.start.startswith(b"queue:{mail}:") for shard in world.shards_of())


@pytest.mark.parametrize(("nodes", "replicas"), [(3, 1), (5, 1), (4, 3), (6, 3)])
@pytest.mark.parametrize("kept_mib", [200, pytest.param(2000, marks=pytest.mark.long)])
@pytest.mark.parametrize("order", [ascending, descending])
def test_expiring_keys_in_order_rotate_over_the_nodes_and_rarely_move(nodes, replicas, kept_mib, order):
    world, steps, rows = SpreadWorld(nodes, replicas=replicas), 4 * kept_mib, ROWS_PER_MIB
    world.create()
    for step in range(steps):
        world.write(order(rows * step, rows), expires=True)
        del world.keys["events"][slice(-kept_mib * rows) if order is ascending else slice(kept_mib * rows, None)]
        world.tick(step_ms=500)
    assert world.moved_bytes <= steps * MIB * replicas / 4
    assert len(world.shards_of()) <= kept_mib // 16 + 6
    assert sum(map(bool, world.fills().values())) >= nodes - 1 and max(world.fills().values()) < 1.8


@pytest.mark.parametrize(("nodes", "replicas"), [(4, 1), (6, 3)])
def test_each_keyspace_is_spread_and_not_only_their_sum(nodes, replicas):
    world = SpreadWorld(nodes, replicas=replicas)
    names = [f"k{number}" for number in range(nodes // replicas)]
    for name in names:
        world.create(name)
        world.write(scattered(400 * ROWS_PER_MIB), name)
    world.tick(250)
    assert max(world.fills().values()) <= 1.1
    assert all(0.6 <= fill <= 1.4 for name in names for fill in world.fills(name).values())
    world.tick(10, step_ms=100_000)
    moved_bytes = world.moved_bytes
    world.tick(20, step_ms=100_000)
    assert world.moved_bytes == moved_bytes
    (added,) = world.add_nodes(1)
    assert min(shares := [world.fills(name)[added] for name in names]) >= 0.6, shares


def test_a_small_keyspace_beside_a_large_one_uses_all_nodes():
    world = SpreadWorld(4, row_bytes=4 * MIB)
    for name, rows in ("archive", 10_000), ("events", 100):
        world.create(name)
        world.write(scattered(rows), name)
    world.tick(300)
    assert min(world.fills("events").values()) >= 0.7


@pytest.mark.parametrize(("nodes", "replicas"), [(3, 1), (4, 3)])
@pytest.mark.parametrize("shard_bytes", [0, 20_000, MIB])
def test_a_small_hash_keyspace_stays_spread_while_nodes_come_and_go(nodes, replicas, shard_bytes):
    def check(nodes):
        world.tick(30)
        held = Counter(name for shard in world.shards_of("default") for name in shard.holders)
        fair = held.total() / nodes
        assert len(held) == nodes and all(abs(count - fair) < max(1, 0.2 * fair) for count in held.values()), held

    world = SpreadWorld(nodes, replicas=replicas)
    world.hash_shard_bytes = shard_bytes
    world.create()
    for step in range(40):
        world.write(ascending(12 * step, 12))
        world.tick(step_ms=250)
    check(nodes)
    world.add_nodes(2)
    check(nodes + 2)
    world.wait(world.ask("remove_node", name="n1")["job"])
    check(nodes + 1)


def test_a_preview_knows_a_half_that_has_moved_but_is_not_reported_by_its_new_node():
    world = loaded(40, auto_balance=False)
    world.tick(5)
    state, half = world.state(), world.shards_of()[0]
    measured = {half.id: state.last_reports[half.node].shards.pop(half.id)}
    cluster = ClusterState(state.topology, state.last_reports, world.now_ms, measured)
    assert half.id in splits_before_moves(state, ["n1"], world.now_ms)
    assert half.id not in splits_before_moves(cluster, ["n1"], world.now_ms)


def test_the_status_says_nothing_of_uneven_nodes_during_an_outage():
    world = loaded(200, auto_split=False)
    world.tick(3)
    assert "uneven" in world.notes()
    (holder,) = world.shards_of()[0].holders
    world.fail(min(world.book.topology.nodes.keys() - {holder}))
    assert "uneven" not in world.notes()


@pytest.mark.long
@pytest.mark.parametrize("keyspaces", [1, 20])
def test_a_node_of_a_terabyte_has_no_more_shards_than_without_early_splits(keyspaces):
    world, rows = SpreadWorld(3, row_bytes=GIB // 8), 3 * 1024 * 8 // keyspaces
    for number in range(keyspaces):
        world.create(f"k{number}")
    for step in range(30):
        for number in range(keyspaces):
            world.write(scattered(rows // 30, seed=step), f"k{number}")
        world.tick(20, step_ms=30_000)
    assert len(world.shards) - 16 <= max(3 * 128, 16 * keyspaces)


@pytest.mark.parametrize("seed", range(20))
def test_the_goals_for_keyspaces_and_for_nodes_do_not_undo_each_other(seed):
    rng = random.Random(seed)
    nodes, loads = [f"n{number}" for number in range(rng.randint(3, 7))], []
    for keyspace in "abcd"[: rng.randint(2, 4)]:
        copies, size = rng.choice([1, 3]), rng.choice([10, 30, 300]) * MIB
        homes = rng.sample(nodes, rng.randint(copies, len(nodes)))
        for _ in range(rng.choice([1, 8, 30])):
            node, *followers = rng.sample(homes, copies)
            loads.append(ShardLoad(len(loads), node, rng.randint(size // 2, size), 0, (*followers,), None, keyspace))
    assert plan_rebalance(after_moves(loads, plan_rebalance(loads, nodes)), nodes) == []
