"""The goals of a plan in random clusters: zones, room, shares of unequal disks, load and peers. And plans end."""

import random
from collections import Counter, defaultdict

import pytest
from msgspec.structs import replace

from shardkv.control.planning.draft import PlanDraft, PlanProgress
from shardkv.control.planning.layout import Layout
from shardkv.control.planning.node_profiles import NodeProfile
from shardkv.control.planning.planner import ShardLoad, after_moves, plan_drain, plan_rebalance, pursue_goals

MB = 1 << 20
PEERS_MAX = 8


def seeds(quick, long):
    return pytest.mark.parametrize(
        "seeds", [range(quick), pytest.param(range(quick, long), marks=pytest.mark.long)], ids=str
    )


def profiles_in(zones, **disk):
    """One node on a host of its own for each letter, which names its zone. A dash: no zone."""
    return {f"n{n}": NodeProfile(zone=zone.strip("-"), host=f"h{n}", **disk) for n, zone in enumerate(zones)}


def scattered(rng, nodes, count, *, copies=3, ops_s=0.0):
    """Shards of skewed size and load, with their copies on any nodes."""
    loads = [
        ShardLoad(number, "", int(100 * MB * rng.lognormvariate(0, 0.6)), ops_s * rng.lognormvariate(0, 1))
        for number in range(count)
    ]
    return [load.placed(rng.sample([*nodes], copies)) for load in loads]


def grouped(rng, nodes, count):
    """The same in copysets of three nodes that follow each other."""
    nodes = [*nodes]
    starts = (3 * number % len(nodes) for number in range(count))
    loads = scattered(rng, nodes, count)
    return [load.placed(rng.sample(nodes[at : at + 3], 3)) for load, at in zip(loads, starts, strict=True)]


def stored(shards):
    sizes = Counter()
    for shard in shards:
        sizes.update(dict.fromkeys(shard.holders, shard.bytes))
    return sizes


def most_peers(shards):
    together = defaultdict(set)
    for shard in shards:
        for node in shard.holders:
            together[node].update(shard.holders)
    return max(map(len, together.values())) - 1


def zones_of(shard, profiles):
    return len({profiles[name].zone or profiles[name].host for name in shard.holders})


def with_room(profiles, shards):
    """The profiles as the nodes would report them with these shards."""
    used = Counter()
    for name, size in stored(shards).items():
        used[profiles[name].file_system or name] += size
    return {
        name: replace(profile, available_bytes=profile.disk_bytes - used[profile.file_system or name])
        if profile.disk_bytes
        else profile
        for name, profile in profiles.items()
    }


def rebalanced(shards, profiles):
    """Carry out a plan, and check each move. Return the shards and the bytes that moved."""
    by_id, before = {shard.shard: shard for shard in shards}, with_room(profiles, shards)
    moves = plan_rebalance(shards, [*profiles], profiles=before)
    for move in moves:
        shard = by_id[move.shard]
        assert move.source in shard.holders and (move.target not in shard.holders or move.bytes == 0)
        by_id[move.shard] = shard.moved(move.source, move.target)
        assert zones_of(by_id[move.shard], profiles) >= zones_of(shard, profiles)
    shards = [*by_id.values()]
    for name, profile in with_room(profiles, shards).items():
        assert profile.available_bytes is None or profile.available_bytes >= min(0, before[name].available_bytes)
    return shards, sum(move.bytes for move in moves)


def random_cluster(rng):
    zones = rng.choices(rng.choice(["-", "ab", "abc", "aaabbc", "abcd", "ab-"]), k=rng.randint(5, 20))
    profiles, copies = profiles_in(zones), rng.choice([1, 3, 3, 3, 5])
    count = rng.choice([2, 8, 20]) * len(zones)
    shards = scattered(rng, [*profiles][: rng.randint(5, len(zones))], count, copies=copies, ops_s=rng.choice([0, 500]))
    mean = stored(shards).total() // len(zones)
    if rng.random() < 0.5:  # nodes of 0.3.0 report no size
        sizes = [None, mean, 2 * mean, 2 * mean, 6 * mean]
        profiles = {name: replace(profile, disk_bytes=rng.choice(sizes)) for name, profile in profiles.items()}
    return shards, profiles


@seeds(6, 150)
def test_any_cluster_settles(seeds):
    for seed in seeds:
        shards, profiles = random_cluster(random.Random(seed))
        for _ in range(3):  # shares shift with the room that the nodes report
            shards, _ = rebalanced(shards, profiles)
        assert plan_rebalance(shards, [*profiles], profiles=with_room(profiles, shards)) == [], seed
        if not any(profile.disk_bytes for profile in profiles.values()):
            zones = len({profile.zone or profile.host for profile in profiles.values()})
            assert all(zones_of(each, profiles) == min(zones, len(each.holders)) for each in shards), seed


@seeds(3, 100)
def test_plans_of_a_few_moves_come_to_an_end(seeds):
    for seed in seeds:
        shards, profiles = random_cluster(random.Random(seed))
        layout, progress, moved = Layout(shards), PlanProgress(), Counter()
        while True:
            layout.survey([*profiles], with_room(profiles, layout.shards.values()))
            draft = PlanDraft(layout, 0.1, moves_max=8, progress=progress)
            pursue_goals(draft)
            moved.update(move.shard for move in draft.moves)
            assert moved.total() <= 3 * len(shards) * len(shards[0].holders), seed
            if not draft.moves and not progress.given_up:
                break
            if not draft.moves:
                progress.given_up.clear()
                pursue_goals(draft := PlanDraft(layout, 0.1, moves_max=8, progress=progress))
                moved.update(move.shard for move in draft.moves)
                if not draft.moves:
                    break


@seeds(2, 40)
def test_scattered_copies_end_with_few_peers_and_even_sizes(seeds):
    for seed in seeds:
        rng = random.Random(seed)
        profiles = profiles_in(rng.choice(["abc", "---"]) * rng.randint(5, 10))
        shards = scattered(rng, profiles, rng.choice([8, 20]) * len(profiles))
        assert most_peers(shards) > PEERS_MAX
        shards, _ = rebalanced(shards, profiles)
        assert most_peers(shards) <= PEERS_MAX, seed
        assert max(stored(shards).values()) <= 1.2 * stored(shards).total() / len(profiles), seed


@seeds(3, 100)
def test_adding_nodes_moves_little_more_than_their_share(seeds):
    for seed in seeds:
        rng = random.Random(seed)
        zones, added = rng.choice(["abc", "---"]), rng.choice([1, 2, 3, 6])
        old = profiles_in(zones * rng.randint(2, 10))
        shards, _ = rebalanced(grouped(rng, old, 20 * len(old)), old)
        profiles = profiles_in((zones * 20)[: len(old) + added])
        shards, moved = rebalanced(shards, profiles)
        mean = stored(shards).total() / len(profiles)
        assert moved <= 1.5 * added * mean, seed
        assert most_peers(shards) <= PEERS_MAX, seed
        for zone in {*zones.strip("-")} or {""}:  # each zone holds a third, however many nodes it has
            sizes = [stored(shards)[name] for name, profile in profiles.items() if profile.zone == zone]
            assert 0.8 <= min(sizes) * len(sizes) / sum(sizes) <= max(sizes) * len(sizes) / sum(sizes) <= 1.2, seed


def equal_shards(count, *holders, ops_s=0.0):
    return [ShardLoad(number, "", 10 * MB, ops_s).placed(holders) for number in range(count)]


def counts(shards):
    return Counter(name for shard in shards for name in shard.holders)


def test_each_zone_gets_a_copy_however_few_nodes_it_has():
    shards, _ = rebalanced(equal_shards(60, "n0", "n1", "n2"), profiles_in("aaabbc"))
    assert counts(shards) == {"n0": 20, "n1": 20, "n2": 20, "n3": 30, "n4": 30, "n5": 60}


def test_the_first_node_with_a_zone_attracts_nothing():
    shards = grouped(random.Random(0), profiles_in("-" * 6), 60)
    shards, _ = rebalanced(shards, profiles_in("-" * 6))
    assert rebalanced(shards, profiles_in("a-----"))[1] == 0


def test_disks_are_filled_alike_and_nodes_on_one_count_together():
    shared = NodeProfile(host="a", file_system="one", disk_bytes=4000 * MB)
    profiles = {
        "n0": shared,
        "n1": shared,
        "n2": NodeProfile(host="b", disk_bytes=4000 * MB),
        "n3": NodeProfile(host="c"),
    }
    shards, _ = rebalanced(equal_shards(50, "n0"), profiles)
    assert counts(shards) == {"n0": 10, "n1": 10, "n2": 20, "n3": 10}


@pytest.mark.parametrize(("room_mb", "reasons"), [(-5, {"room"}), (30, {"room"}), (60, set())])
def test_shards_leave_a_disk_that_nears_its_reserve(room_mb, reasons):
    """Other data fills the disk of n0. Only a node of the same zone may take over."""
    profiles = profiles_in("abcab", disk_bytes=9000 * MB, available_bytes=8000 * MB)
    profiles["n0"] = replace(profiles["n0"], available_bytes=room_mb * MB)
    layout = Layout(equal_shards(40, "n0", "n1", "n2"))
    layout.survey([*profiles], profiles)
    pursue_goals(draft := PlanDraft(layout, 0.1, goals=["room"]))
    assert {(move.source, move.target, move.reason) for move in draft.moves} == {("n0", "n3", x) for x in reasons}
    assert len(draft.moves) < 10


def test_a_drain_leaves_the_zone_only_for_lack_of_room():
    profiles = profiles_in("abcab")
    profiles["n3"] = replace(profiles["n3"], available_bytes=35 * MB)
    profiles["n4"] = replace(profiles["n4"], available_bytes=25 * MB)
    moves = plan_drain(equal_shards(9, "n0", "n1", "n2"), "n0", [*profiles], profiles=profiles)
    assert [move.target for move in moves] == ["n3"] * 3 + ["n4"] * 2


def test_the_copies_of_a_lost_node_spread_over_its_zone_and_make_few_peers():
    profiles = profiles_in("abc" * 20)
    shards, _ = rebalanced(grouped(random.Random(0), profiles, 1200), profiles)
    shards = after_moves(shards, plan_drain(shards, "n0", [*profiles], profiles=profiles))
    assert "n0" not in stored(shards) and {zones_of(shard, profiles) for shard in shards} == {3}
    assert max(stored(shards).values()) <= 1.3 * stored(shards).total() / 59 and most_peers(shards) <= PEERS_MAX


def test_busy_shards_of_one_copyset_are_swapped_for_quiet_ones_of_another():
    busy, quiet = equal_shards(12, "n0", "n1", "n2", ops_s=1000), equal_shards(24, "n3", "n4", "n5")[12:]
    shards, _ = rebalanced(busy + quiet, profiles_in("abcabc"))
    assert {*Counter(shard.node for shard in shards if shard.ops_s).values()} == {2}
    assert most_peers(shards) == 2 and max(counts(shards).values()) <= 13


def test_empty_shards_do_not_make_way_for_one_that_is_too_large_to_move():
    nodes = ["n0", "n1", "n2"]
    shards = [ShardLoad(number, nodes[number % 3], 0) for number in range(20)] + [ShardLoad(20, "n2", 24 * MB)]
    assert plan_rebalance(shards, nodes) == []


def test_tiny_shards_do_not_move_to_even_out_megabytes():
    nodes = ["n0", "n1", "n2"]
    shards = [ShardLoad(number, nodes[number % 3], 20_000, keyspace="default") for number in range(16)]
    shards += [ShardLoad(16 + at, nodes[at], size * MB, keyspace="events") for at, size in enumerate([56, 32, 32])]
    assert plan_rebalance(shards, nodes) == []


def test_small_shards_of_unequal_size_are_evened_out_by_size_and_by_number():
    shards = [ShardLoad(number, f"n{number // 8}", MB if number < 4 else 0) for number in range(16)]
    shards, _ = rebalanced(shards, profiles_in("--"))
    assert stored(shards) == {"n0": 2 * MB, "n1": 2 * MB} and max(counts(shards).values()) <= 9


@seeds(25, 500)
def test_small_keyspaces_are_spread_by_number_beside_any_large_one(seeds):
    def check(shards, nodes, spare=0):
        for keyspace in "ab":
            held = counts(shard for shard in shards if shard.keyspace == keyspace)
            fair = held.total() / len(nodes)
            assert all(abs(held[name] - fair) <= max(1, 0.2 * fair) + spare for name in nodes), (seed, held)

    for seed in seeds:
        rng = random.Random(seed)
        nodes, copies = [f"n{number}" for number in range(rng.randint(3, 6))], rng.choice([1, 3])
        shards = scattered(rng, nodes, rng.choice([1, 4, 20]), copies=copies)
        for keyspace in "ab":
            size, homes = rng.choice([0, 30_000, MB]), rng.sample(nodes, rng.randint(copies, len(nodes)))
            for _ in range(16):
                load = ShardLoad(len(shards), "", rng.randint(size // 2, size), keyspace=keyspace)
                shards.append(load.placed(rng.sample(homes, copies)))
        shards = after_moves(shards, plan_rebalance(shards, nodes))
        check(shards, nodes)
        assert plan_rebalance(shards, nodes) == [], seed
        added = ["new1", "new2"][: rng.randint(1, 2)]
        nodes += added
        shards = after_moves(shards, plan_rebalance(shards, nodes, only_to=added))
        check(shards, nodes)
        check(after_moves(shards, plan_drain(shards, "n0", nodes)), nodes[1:], spare=copies - 1)  # some have a copy
