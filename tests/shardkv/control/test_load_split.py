"""Whether a split would divide the load of a shard, and what follows from that."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from shardkv.control.balance.load_split import (
    MOVING_KEYS,
    ONE_KEY,
    PASSING,
    WIDE_CALLS,
    LoadSplit,
    SampledCall,
    find_load_split,
)
from shardkv.control.status.describe import describe_status
from shardkv.limits import MIB
from tests.shardkv.control.spread_world import SpreadWorld


def judge_calls(call_at, count=400):
    calls = [call_at(moment) for moment in range(count)]
    return find_load_split(calls[: count // 2], calls[count // 2 :])


def stored(*tokens, **kind):
    return SampledCall(tokens, tokens, **kind)


def judge(key_at, count=400):
    return judge_calls(lambda moment: stored(key_at(moment)), count)


@pytest.mark.parametrize("seed", range(5))
def test_a_hot_range_is_split_in_the_middle_of_its_requests(seed):
    rng = random.Random(seed)
    split = judge(lambda moment: rng.randrange(9000, 10_000) if moment % 10 else rng.randrange(10_000))
    assert 9300 < split.middle < 9600 and not split.obstacle


def test_no_split_helps_one_hot_key():
    rng = random.Random(1)
    assert judge(lambda moment: 500 if moment % 10 else rng.randrange(1000)) == LoadSplit(obstacle=ONE_KEY)


@pytest.mark.parametrize("direction", [1, -1])
def test_no_split_helps_ascending_or_descending_keys(direction):
    assert judge(lambda moment: direction * moment) == LoadSplit(obstacle=MOVING_KEYS)


def test_two_hot_keys_or_two_ascending_series_are_separated_by_a_short_bound():
    assert judge(lambda moment: (b"session:ann", b"session:bob")[moment % 2]).middle == b"session:b"
    assert judge(lambda moment: b"%d:%05d" % (moment % 2, moment)).middle == b"1"


def test_a_small_sample_gives_no_verdict():
    assert judge(lambda moment: 7, count=20) == LoadSplit()


@pytest.mark.parametrize("is_whole", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_the_bound_is_one_that_few_calls_cross(seed, is_whole):
    rng = random.Random(seed)

    def call_at(moment):
        first = 0 if moment % 20 < 9 else 1000
        return stored(*rng.sample(range(first, first + 1000), 2), is_whole=is_whole)

    assert 1000 <= judge_calls(call_at).middle < 1030


def test_wide_calls_are_only_divided_if_their_work_is():
    rng = random.Random(1)

    def keys():
        return b"entry:%03d" % rng.randrange(1000), b"record:%03d" % rng.randrange(1000)

    assert judge_calls(lambda _: stored(*keys(), is_whole=True)) == LoadSplit(obstacle=WIDE_CALLS)
    assert judge_calls(lambda _: stored(*keys())).middle is not None


def test_one_long_scan_passes_and_a_popular_page_does_not():
    def page(first):
        return stored(first, first + 9, is_whole=True, is_scan=True)

    assert judge_calls(lambda moment: page(10 * moment)) == LoadSplit(obstacle=PASSING)
    assert judge_calls(lambda moment: page(0)) == LoadSplit(obstacle=ONE_KEY)


def test_keys_that_do_not_exist_give_no_bound():
    assert judge_calls(lambda moment: SampledCall([b"log:x%03d" % (moment * 37 % 100)], [])) == LoadSplit()


def test_a_missing_key_makes_no_bound_longer():
    calls = stored(b"config"), SampledCall([b"session:secret"], []), stored(b"session:secret:cart")
    assert judge_calls(lambda moment: calls[(0, 1, 2, 2)[moment % 4]]).middle == b"s"


class BusyWorld(SpreadWorld):
    """The calls for the keys in `hot` would keep one node busy. `verdict`: what the nodes report of them."""

    hot, verdict = (), None

    def reports(self):
        reports = super().reports()
        return [replace(each, busy=sum(shard.ops_s for shard in each.shards) / 1500) for each in reports]

    def _hot_keys(self, shard):
        is_range = shard.keyspace == "events"
        return [key for key in self.hot if is_range and shard.start <= key < (shard.stop or b"\xff")]

    def _report(self, shard):
        if not (keys := self._hot_keys(shard)):
            return super()._report(shard)
        verdict = {"load_middle": keys[len(keys) // 2]} if self.verdict is None else self.verdict
        return replace(super()._report(shard), ops_s=1500 * len(keys) / len(self.hot), **verdict)

    def loads(self):
        loads = Counter()
        for shard in self.shards_of():
            loads[shard.node] += len(self._hot_keys(shard)) / len(self.hot)
        return loads


def busy_world(prefix=b"user:", rows=1200, *, row_bytes=100, **options):
    world = BusyWorld(3, row_bytes=row_bytes, **options)
    world.create()
    world.write([prefix + b"%04d" % number for number in range(rows)])
    world.tick(20)
    world.hot = world.keys["events"][: rows // 6]
    return world


@pytest.mark.parametrize(("replicas", "row_bytes"), [(1, 100), (1, MIB // 16), (3, 100)])
def test_a_busy_shard_is_shared_at_once_after_its_split_and_not_merged_again(replicas, row_bytes):
    world = busy_world(replicas=replicas, row_bytes=row_bytes)
    world.tick(20, step_ms=1000)
    assert max(world.loads().values()) == 0.5
    world.tick(15, step_ms=100_000)
    assert max(world.loads().values()) == 0.5


@pytest.mark.parametrize(("prefix", "is_split"), [(b"user:", True), (b"queue:{mail}:", False)])
def test_without_a_verdict_the_data_is_halved_but_no_tag(prefix, is_split):
    world = busy_world(prefix, 400, row_bytes=MIB // 16)
    world.verdict = {}
    world.tick(14, step_ms=1000)
    assert [shard.start for shard in world.shards_of()][1:] == [prefix + b"0200"] * is_split


@pytest.mark.parametrize(
    ("obstacle", "words"),
    [(ONE_KEY, "several keys"), (MOVING_KEYS, " --partition hash`"), (WIDE_CALLS, "table with indexes")],
)
def test_where_no_split_helps_a_finding_names_the_remedy(obstacle, words):
    world = busy_world(rows=300)
    world.verdict = {"split_obstacle": obstacle}
    world.tick(5, step_ms=10_000)
    [found] = [each for each in describe_status(world.state()).findings if each.code == "balance"]
    assert not world.jobs and found.severity == "warning" and words in found.text


@pytest.mark.parametrize(("ops_s", "shards"), [(60_000, 2), (0, 1)])
def test_a_shard_is_not_split_for_a_load_that_has_ended(ops_s, shards):
    world = busy_world(rows=150)
    world.ask("change_settings", changed={"auto_balance": False})
    world.verdict, report = {"mean_ops_s": 60_000}, world._report
    world._report = lambda shard: replace(report(shard), ops_s=ops_s) if shard.start == b"" else report(shard)
    world.tick(14, step_ms=1000)
    assert len(world.shards_of()) == shards
