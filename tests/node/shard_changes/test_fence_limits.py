"""How long a fence may last, and how fast writers may be before it."""

from pathlib import Path

import pytest

from shardkv.limits import MIB
from shardkv.servers.config import load_config
from shardkv_node.engine.options import Options
from shardkv_node.engine.split_merge.rewrite import FENCE_BYTES, ROUNDS_MAX
from shardkv_node.engine.write_admission import PAUSE_S_MAX, Backpressure
from shardkv_node.runtime.fence_limit import fence_limit_s
from shardkv_node.shard_changes.change_task import allowed_bytes_per_s
from tests.node.world import node_world

ROOT = Path(__file__).parents[3]


def test_the_limit_doubles_three_times():
    assert [fence_limit_s(attempt, [], 0) for attempt in range(1, 6)] == [2, 4, 8, 16, 16]


def test_the_limit_follows_syncs_that_are_slow_now_and_repeatedly():
    slow = [(start, start + 0.25) for start in (90, 91, 92)]
    assert fence_limit_s(1, slow, 100) == 6
    assert fence_limit_s(1, slow, 200) == fence_limit_s(1, [(90, 99)], 100) == 2


async def test_a_limit_that_is_set_stays(tmp_path):
    async with node_world(tmp_path) as world:
        context = world.node._reconciler._context
        context.store.log.sync_times.slow.extend([(1e12, 1e12 + 1)] * 3)
        assert context.fence_limit_s(1) > 10
        context.fence_abort_ms = 2000
        assert context.fence_limit_s(1) == 2


def test_the_shipped_file_sets_no_limit_that_would_grow():
    growing = {"node.fence_abort_ms", "node.replication_log_bytes", "node.replication_log_ms"}
    assert not growing & load_config(ROOT / "configs" / "one-machine.toml").given


@pytest.mark.parametrize("shard_bytes", [100 * MIB, 16_000 * MIB])
@pytest.mark.parametrize("writers", [0.01, 0.5, 1, 3])
def test_the_rounds_suffice_for_any_shard_and_load(shard_bytes, writers):
    """`writers`: their speed, as a share of that of the rewrite. Each round also waits two seconds for its turn."""
    speed, done, rate, rounds_left = 30 * MIB, shard_bytes, writers * 30 * MIB, ROUNDS_MAX
    while (backlog := rate * (took_s := 2 + done / speed)) > FENCE_BYTES and rounds_left:
        rate = min(writers * speed, allowed_bytes_per_s(done, took_s, backlog, rounds_left))
        assert writers > 0.01 or rate == writers * speed, "slow writers are not slowed further"
        done, rounds_left = backlog, rounds_left - 1
    assert backlog <= 2 * FENCE_BYTES


def test_a_pause_is_limited_and_ends_with_its_owner():
    now = [0.0]
    backpressure = Backpressure(Options(), lambda: now[0])
    backpressure.pause("split", 100)
    assert backpressure.delay_s(0) > 0
    now[0] += PAUSE_S_MAX
    assert backpressure.delay_s(0) == 0
    backpressure.pause("split", 100)
    backpressure.end_pause("split")
    assert backpressure.delay_s(0) == 0
